"""A client-server session, which outlives individual sockets (spec 03 §2, §3.2 to §3.5).  Pure.

A session numbers its messages, keeps requests until they are answered and responses until they are acknowledged, drops
duplicates, and resends everything pending on the next socket.  A `ClientSession` lasts as long as the node, and moves
on to the next server after a failover.  A server keeps one `ServerSession` per client and term, to which sockets are
attached and detached.

Queueing never fails or blocks.  While a socket is attached, the caller transmits whatever `take` returns,
as soon as `has_unsent` is true.
"""

from collections import Counter, deque
from typing import NamedTuple

from scoutfs.format.block import FormatError
from scoutfs.format.net import EXTENSIONS, Command, Greeting, GreetingFlag, Header, NetError, payload_max
from scoutfs.network.framing import Frame

BATCH = 16
"""Maximum number of messages returned by one call of `take`."""

UNACKNOWLEDGED_MAX = 4096
"""Maximum number of unacknowledged responses.  A well-behaved peer never reaches it.

Lock responses are limited by `UNANSWERED_LOCKS_MAX` instead, since all waiting locks may be granted at once.
"""

UNANSWERED_MAX = 1024
"""Maximum number of unanswered requests from a peer, not counting lock requests."""

UNANSWERED_LOCKS_MAX = 1 << 17
"""Maximum number of unanswered lock requests.  A node may release all its locks after a failover (spec 05 §2.7)."""

_SEQ_MAX = 1 << 63


class SessionError(FormatError):
    """A protocol violation by the peer.  The connection must be closed."""


class PeerRequest(NamedTuple):
    """A request from the peer, to be answered with `Session.respond`.  `epoch` identifies the server that sent it."""

    command: Command
    id: int
    payload: bytes
    epoch: int = 0


class Response(NamedTuple):
    """The peer's response to our request `id`.  The payload is empty if the response is an error."""

    command: Command
    id: int
    error: NetError
    payload: bytes


class Transmission(NamedTuple):
    """Bytes to transmit, and the number of messages in them."""

    data: bytes
    messages: int


class _Queued(NamedTuple):
    command: Command
    id: int
    payload: bytes
    response: bool
    error: NetError


class Session:
    """The session logic that is common to client and server.

    duplicates: number of duplicate messages dropped
    unmatched: number of responses that matched no request
    """

    def __init__(self, next_seq: int) -> None:
        self.recv_seq = 0  # highest sequence number received
        self.attached = False  # a socket is attached
        self.epoch = 0  # on a client, incremented for each new server
        self.duplicates = 0
        self.unmatched = 0
        self._next_seq = next_seq
        self._next_id = 1
        self._open: dict[int, _Queued] = {}  # by seq, all messages that may have to be sent or resent
        self._requests: dict[int, int] = {}  # by id, the seq of each of our unanswered requests
        self._responses: deque[int] = deque()  # seqs of our unacknowledged responses, oldest first
        self._unsent: deque[int] = deque()  # seqs not yet sent on the current socket
        self._unhurried = 0  # how many of them may wait for another message
        # Both counters are indexed by whether the command is LOCK.
        self._unanswered = Counter[bool]()  # the peer's requests that we have not answered
        self._unacknowledged = Counter[bool]()  # our responses that the peer has not acknowledged

    # -- sending -------------------------------------------------------------------------------------------------

    def request(self, command: Command, payload: bytes = b"") -> int:
        """Queue a request and return its id.

        The request stays pending until `receive` returns its response or `forget` is called.
        """
        id = self._next_id
        self._next_id += 1
        self._requests[id] = self._queue(_Queued(command, id, payload, False, NetError.NONE))
        return id

    def forget(self, id: int) -> None:
        """Drop one of our requests; if it was already sent, its response will be unmatched."""
        seq = self._requests.pop(id, None)
        if seq is not None:
            self._open.pop(seq, None)

    def respond(
        self, request: PeerRequest, payload: bytes = b"", error: NetError = NetError.NONE, *, may_wait: bool = False
    ) -> bool:
        """Queue the response to a request; returns False if the request came from an earlier server.

        may_wait: True if no program waits for the response, so that it can travel with the next message
        """
        if request.epoch != self.epoch:
            return False
        about_lock = request.command is Command.LOCK
        self._unanswered[about_lock] -= 1
        self._unacknowledged[about_lock] += 1
        payload = b"" if error else payload
        self._responses.append(self._queue(_Queued(request.command, request.id, payload, True, error)))
        self._unhurried += may_wait
        return True

    def take(self, limit: int = BATCH) -> Transmission:
        """Return up to `limit` messages to transmit, in order; empty if there are none or no socket is attached.

        They are not returned again until another socket is attached.
        """
        parts: list[bytes] = []
        messages = 0
        self._unhurried = 0
        while self.attached and self._unsent and messages < limit:
            seq = self._unsent.popleft()
            queued = self._open.get(seq)
            if queued is None:
                continue
            header = Header(
                seq,
                self.recv_seq,
                queued.id,
                len(queued.payload),
                queued.command,
                queued.response,
                queued.error,
            )
            parts += [header.build(), queued.payload]
            messages += 1
        return Transmission(b"".join(parts), messages)

    @property
    def has_unsent(self) -> bool:
        """True if it is time to call `take`.  Responses that may wait count only once they fill a batch."""
        return self.attached and len(self._unsent) > min(self._unhurried, BATCH - 1)

    @property
    def waiting(self) -> tuple[int, ...]:
        """The ids of our unanswered requests, oldest first."""
        return tuple(self._requests)

    @property
    def unacknowledged(self) -> int:
        """Number of our responses that the peer has not acknowledged."""
        return len(self._responses)

    def _queue(self, queued: _Queued) -> int:
        if len(queued.payload) > (most := payload_max(queued.command, queued.response)):
            raise FormatError(f"payload has {len(queued.payload)} bytes, the maximum is {most}")
        seq = self._next_seq
        self._next_seq += 1
        self._open[seq] = queued
        if self.attached:
            self._unsent.append(seq)
        return seq

    # -- receiving -----------------------------------------------------------------------------------------------

    def receive(self, frame: Frame) -> PeerRequest | Response | None:
        """Process any message except a greeting.  Return None if the caller has nothing to do.  Raises SessionError.

        Each request from the peer, and each response to one of our requests, is returned exactly once, even if it is
        resent.
        """
        header = frame.header
        if header.seq <= self.recv_seq:
            self.duplicates += 1
            return None
        about_lock = header.command is Command.LOCK
        most = UNANSWERED_LOCKS_MAX if about_lock else UNANSWERED_MAX
        if not header.response and self._unanswered[about_lock] >= most:
            raise SessionError(f"more than {most} unanswered requests")
        if self._has_too_many_responses and header.recv_seq < self._responses[0]:
            raise SessionError(f"{len(self._responses)} responses were never acknowledged")
        self.recv_seq = header.seq
        self._acknowledged(header.recv_seq)
        if not header.response:
            self._unanswered[about_lock] += 1
            return PeerRequest(header.command, header.id, frame.payload, self.epoch)
        return self._answered(frame)

    @property
    def _has_too_many_responses(self) -> bool:
        kept = self._unacknowledged
        return kept[False] >= UNACKNOWLEDGED_MAX or kept[True] >= UNANSWERED_LOCKS_MAX

    def _acknowledged(self, recv_seq: int) -> None:
        while self._responses and self._responses[0] <= recv_seq:
            response = self._open.pop(self._responses.popleft())
            self._unacknowledged[response.command is Command.LOCK] -= 1

    def _answered(self, frame: Frame) -> Response | None:
        """Match a response to our pending request with the same id and command.

        Return None if there is no such request.
        """
        header = frame.header
        seq = self._requests.get(header.id)
        if seq is None or self._open[seq].command is not header.command:
            self.unmatched += 1
            return None
        self.forget(header.id)
        return Response(header.command, header.id, header.error, frame.payload)

    # -- sockets -------------------------------------------------------------------------------------------------

    def attach(self) -> None:
        """Attach a socket whose greeting was accepted; everything pending is sent again, in the original order."""
        self.attached = True
        self._unsent = deque(self._open)
        self._unhurried = 0

    def detach(self) -> None:
        """Detach the socket; pending messages are kept."""
        self.attached = False
        self._unsent.clear()


class ServerSession(Session):
    """A server's session with one client, for one term.

    greeting_id: the id of the greeting on the newest socket, so that an older socket cannot claim the session
    received: the highest sequence number that the client received in an earlier session of this term; new messages
        must be numbered above it
    """

    def __init__(self, greeting_id: int, received: int = 0) -> None:
        # The greeting response took number 1.  The cap keeps a bogus number from the client from overflowing our
        # counter.
        super().__init__(next_seq=max(1, min(received, _SEQ_MAX)) + 1)
        self.greeting_id = greeting_id


class ClientSession(Session):
    """A client's session, which lasts as long as the node.

    server_term: the term of the last server that accepted our greeting; 0 before the first
    extensions: the protocol extensions that both we and that server support
    """

    def __init__(self) -> None:
        super().__init__(next_seq=1)
        self.server_term = 0
        self.extensions = GreetingFlag.NONE
        self._greeting_id = 0

    def greet(self, greeting: Greeting) -> bytes:
        """Encode the greeting for a new socket, using the next sequence number and request id.

        `greeting.server_term` should equal `self.server_term`.
        """
        seq = self._next_seq
        self._next_seq += 1
        self._greeting_id = self._next_id
        self._next_id += 1
        payload = greeting.build()
        return Frame(Header(seq, self.recv_seq, self._greeting_id, len(payload), Command.GREETING), payload).build()

    def answer_in(self, frame: Frame, greeting: Greeting) -> Greeting:
        """Validate and return the server's response to `greeting`, without changing the session.

        Raises SessionError if the server refused the greeting, or has a different volume or format version.
        """
        header = frame.header
        if header.id != self._greeting_id:
            raise SessionError(f"greeting response {header.id} does not match our greeting")
        if header.error:
            raise SessionError(f"the server refused the greeting: {header.error.name}")
        answer = _parse_greeting(frame.payload)
        if answer.fsid != greeting.fsid:
            raise SessionError(f"the server belongs to volume {answer.fsid:016x}, this is {greeting.fsid:016x}")
        if answer.fmt_vers != greeting.fmt_vers:
            raise SessionError(f"the server uses format version {answer.fmt_vers}, this node {greeting.fmt_vers}")
        if answer.server_term == 0:
            raise SessionError("the server sent the invalid term 0")
        return answer

    def greeted(self, frame: Frame, greeting: Greeting) -> bool:
        """Accept the response to `greeting` and attach the socket.  Return True if this is a new server.

        Pending requests are resent to a new server, but pending responses were meant for the old one and are dropped.
        Raises SessionError as `answer_in` does.
        """
        answer = self.answer_in(frame, greeting)
        self.extensions = answer.flags & greeting.flags & EXTENSIONS
        is_new = answer.server_term != self.server_term
        if is_new:
            self._forget_responses()
            self.recv_seq = 0
            self.server_term = answer.server_term
            self.epoch += 1
            self._unanswered.clear()
        self.attach()
        return is_new

    def abandon(self) -> list[int]:
        """Detach and drop all pending messages.  Return the ids of the requests that will never be answered."""
        ids = list(self.waiting)
        self.detach()
        self._open.clear()
        self._requests.clear()
        self._responses.clear()
        self._unacknowledged.clear()
        return ids

    def _forget_responses(self) -> None:
        for seq in self._responses:
            self._open.pop(seq, None)
        self._responses.clear()
        self._unacknowledged.clear()


def _parse_greeting(payload: bytes) -> Greeting:
    try:
        return Greeting.parse(payload)
    except FormatError as error:
        raise SessionError(str(error)) from error
