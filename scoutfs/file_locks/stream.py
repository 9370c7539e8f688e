"""Batching and flow control for the file lock messages that are sent to one peer (spec 07 §8.1).  Pure."""

from collections import deque
from collections.abc import Callable, Iterable

from scoutfs.format.file_locks import MESSAGES_MAX, FileLockMessage, build_messages

WINDOW = 32
"""Maximum number of requests in flight.  A peer closes the connection if thousands are unanswered.

It exceeds `session.BATCH`, so that the responses which wait for another message cannot fill it.
"""


class Stream:
    """Queue of outgoing file lock messages for one session, which delivers each request once and in order.

    send: sends a FILE_LOCKS request with the given payload, and returns its ID
    in_flight: IDs of the unanswered requests
    """

    def __init__(self, send: Callable[[bytes], int]) -> None:
        self._send = send
        self._queued = deque[FileLockMessage]()
        self.in_flight: set[int] = set()

    def send(self, messages: Iterable[FileLockMessage] = ()) -> None:
        """Queue messages, and send as many queued messages as the window allows."""
        queued = self._queued
        queued += messages
        while queued and len(self.in_flight) < WINDOW:
            batch = [queued.popleft() for _ in range(min(len(queued), MESSAGES_MAX))]
            self.in_flight.add(self._send(build_messages(batch)))

    @property
    def has_backlog(self) -> bool:
        """True if messages are waiting for room in the window.  No response may overtake them with later ones."""
        return bool(self._queued)

    @property
    def is_full(self) -> bool:
        """True if the window is full, so that another message would have to wait for a response."""
        return len(self.in_flight) >= WINDOW

    def acknowledged(self, id: int) -> None:
        """Handle the response to a request, which makes room in the window for queued messages."""
        self.in_flight.discard(id)
        self.send()
