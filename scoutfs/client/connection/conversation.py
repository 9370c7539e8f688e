"""Interface through which a node's connection passes messages to its locks and transactions."""

from typing import Protocol

from scoutfs.network.session import PeerRequest, Response


class Conversation(Protocol):
    """Handler of asynchronous messages; its methods are called in the order in which the messages arrive."""

    def server_changed(self) -> None:
        """Handle a failover.  Unanswered requests are resent to the new server automatically."""

    def asked(self, request: PeerRequest) -> bytes | None:
        """Return the payload of the response to a request, or None to respond later.

        Raises FormatError if the request is invalid.
        """

    def answered(self, response: Response) -> None:
        """Handle the response to a request sent with `Client.send`.

        Raises FormatError if the response is invalid; the client then closes the connection.
        """

    def failing_for(self) -> float:
        """Return for how many seconds a fault on this node has been causing writes to fail."""

    def abandoned(self) -> None:
        """Handle a fence or a forced unmount, after which no more messages are sent or received."""
