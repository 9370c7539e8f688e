"""A node's part in the cluster's queue of requests for data blocks (spec 07 §3.14)."""

import errno
import itertools
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field

import trio

from scoutfs.client.connection.client import Client
from scoutfs.client.volume.transactions import Transactions
from scoutfs.errors import ScoutfsError
from scoutfs.files.store import DataSpace
from scoutfs.format import space
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.space import SpaceRequest, SpaceState

RETRY_PAUSE = 0.5
"""Seconds after which a list of requests that the server has rejected is sent again."""
ASKED_LEAST = 64
"""Blocks that a writer asks for while nobody is blocked, so that not every small write waits for the server."""
GATHER_TIME = 0.1
"""Seconds for which freed blocks are gathered for one commit while requests are waiting for them."""

_UNLIMITED = nullcontext()


@dataclass(slots=True, eq=False)
class Ticket:
    """A request for blocks, from its start until its grant has been used.

    needed: blocks that its call is waiting for
    granted: blocks that its file may allocate at a time; 0 before the answer, and after a refusal
    """

    request: SpaceRequest
    needed: int
    granted: int = 0
    answered: trio.Event = field(default_factory=trio.Event)


class SpaceRequests:
    """The requests of one node, and the state of the queue as it last heard it.

    on_grant: called with the blocks of each grant for a writer
    """

    def __init__(self, client: Client, transactions: Transactions, on_grant: Callable[[int], None]) -> None:
        self._on_grant = on_grant
        self.state = SpaceState.NONE
        self._client = client
        self._transactions = transactions
        self._ids = itertools.count(1)
        self._waiting: dict[int, Ticket] = {}
        """The tickets without an answer, by ID, oldest first."""
        self._granted: dict[int, Ticket] = {}
        """The latest ticket with a grant, by inode number."""
        self._spare = 0
        """Blocks that were granted beyond their requests' needs.  Any small write may take them without asking."""
        self._changed = trio.Event()
        self._blocked = trio.Event()

    @property
    def is_rationed(self) -> bool:
        """True while programs need a grant to allocate blocks."""
        return SpaceState.RATIONED in self.state

    @property
    def lacks_queue(self) -> bool:
        """True if no answer will come, because the server keeps no queue or the node has ended."""
        client = self._client
        return client.abandoned or (client.connected and not client.shares(GreetingFlag.SPACE))

    def limiting(self, blocks: DataSpace, ino: int) -> AbstractContextManager[None]:
        """Return the context for an operation that allocates for a file, and whose caller can wait for a grant."""
        return self._limiting(blocks, ino) if self.is_rationed else _UNLIMITED

    @contextmanager
    def _limiting(self, blocks: DataSpace, ino: int) -> Iterator[None]:
        ticket = self._granted.get(ino)
        blocks.allowance = ticket.granted if ticket else 0
        spare = self._spare
        blocks.spare = spare
        try:
            yield
        finally:
            blocks.allowance = None
            self._spare = max(self._spare - (spare - blocks.spare), 0)

    def ask(self, ino: int, blocks: int, *, is_recall: bool, ran_out: bool) -> Ticket:
        """Join the queue.  The caller must `end` the ticket."""
        asked = blocks if is_recall or SpaceState.BLOCKED in self.state else max(blocks, ASKED_LEAST)
        ticket = Ticket(SpaceRequest(next(self._ids), ino, min(asked, space.BLOCKS_MAX), is_recall, ran_out), blocks)
        self._waiting[ticket.request.id] = ticket
        self._changed.set()
        return ticket

    def end(self, ticket: Ticket) -> None:
        """Leave the queue, or give up what is left of a grant."""
        if self._waiting.pop(ticket.request.id, None):
            self._changed.set()
        if self._granted.get(ticket.request.ino) is ticket:
            self.spent(ticket.request.ino)

    def spent(self, ino: int) -> None:
        """Give up the grant of a file, so that its next allocation needs another."""
        self._granted.pop(ino, None)

    async def wait_blocked(self) -> None:
        """Wait until a request of any node is waiting for blocks to be freed."""
        await self._blocked.wait()

    async def serve(self, plan: bytes) -> bytes | None:
        """Pass on the plan of a releaser; return the report, or None if there is no queue.  Raises ScoutfsError."""
        return await self._client.ask_any_server(GreetingFlag.SPACE, Command.SERVE_SPACE, plan)

    async def run(self) -> None:
        """Send the list of requests whenever it changes, until cancelled."""
        while True:
            await self._changed.wait()
            try:
                await self._client.wait_usable()
                self._changed = trio.Event()
                payload = space.build_requests(self._listed())
                await self._client.ask_if_shared(GreetingFlag.SPACE, Command.WANT_SPACE, payload)
            except ScoutfsError as error:
                if self._client.abandoned:
                    return
                self._changed.set()
                if error.errno != errno.ECONNABORTED:
                    await trio.sleep(RETRY_PAUSE)

    async def return_freed(self) -> None:
        """Commit the blocks that this node frees while a request of any node is waiting for some, until cancelled."""
        while True:
            await self.wait_blocked()
            transaction = self._transactions.current
            if self._transactions.is_open and transaction is not None and transaction.space.pending_frees:
                self._transactions.want_commit()
            await trio.sleep(GATHER_TIME)

    def told(self, payload: bytes) -> None:
        """Handle GRANT_SPACE.  Raises FormatError."""
        state, grants = space.parse_grants(payload)
        self._enter(state)
        for grant in grants:
            with suppress(KeyError):  # its call has been interrupted
                ticket = self._waiting.pop(grant.id)
                ticket.granted = grant.blocks
                self._spare += max(grant.blocks - ticket.needed, 0)
                if grant.blocks:
                    self._granted[ticket.request.ino] = ticket
                if not ticket.request.is_recall:
                    self._on_grant(grant.blocks)
                ticket.answered.set()
        if grants and self._waiting:
            self._changed.set()  # the last list may have left some out

    def server_changed(self) -> None:
        """Handle a failover: the new server knows no request yet."""
        self._enter(SpaceState.NONE)
        if self._waiting:
            self._changed.set()

    def _enter(self, state: SpaceState) -> None:
        if SpaceState.BLOCKED not in state and self._blocked.is_set():
            self._blocked = trio.Event()
        elif SpaceState.BLOCKED in state and not self._blocked.is_set():
            self._blocked.set()
            self._spare = 0
            self._transactions.want_commit()  # shows the releaser what this node has written
        self.state = state

    def _listed(self) -> list[SpaceRequest]:
        """Return the requests that fit into a message: recalls first, and only the oldest of each file."""
        oldest: dict[int, SpaceRequest] = {}
        for ticket in self._waiting.values():
            oldest.setdefault(ticket.request.ino, ticket.request)
        return sorted(oldest.values(), key=lambda request: not request.is_recall)[: space.REQUESTS_MAX]
