"""The actions that the election state machine asks its caller to perform."""

from enum import Enum
from typing import NamedTuple

from scoutfs.format.message import Message
from scoutfs.format.quorum import Event
from scoutfs.quorum.suspicion import DurableDoubt


class Send(NamedTuple):
    """A request to send one datagram to a slot, without blocking or retrying.  Failures are only counted."""

    to: int
    message: Message


class WriteEvent(NamedTuple):
    """A request to record an event in our quorum block (spec 02 §5.2).

    The caller reports the result through `Election.wrote` or `write_failed`.  Only one update is in progress at a time.
    Our node must own the block, unless the event is BEGIN or a dead leader's STOP just before it.  Every update also
    writes the current `Election.mark`.

    rid: the node to name in the record, or 0 for our own
    """

    event: Event
    term: int
    rid: int = 0


class ReadBlocks(NamedTuple):
    """A request to read all quorum blocks and pass them to `Election.blocks_read`.  Only one runs at a time."""


class StartServer(NamedTuple):
    """A request to start the server for `term`, without blocking.

    confirm: True if our block still names an earlier leader.  The server then reports FENCED once every earlier leader
        is fenced, and waits for ContinueServer.
    doubt: the doubt that we recorded about the previous leader, if any
    """

    term: int
    confirm: bool = False
    doubt: DurableDoubt | None = None


class ContinueServer(NamedTuple):
    """A request to resume a server paused in FENCED, now that our ELECT is durable.  It rereads the blocks first."""


class StopServer(NamedTuple):
    """A request to stop the server, without blocking."""


class ReadPurpose(Enum):
    """The reason for a read of the quorum blocks."""

    CAMPAIGN = 1  # the timeout has expired: decide whether to campaign
    WATCH = 2  # a leader's periodic poll
    RETRY = 3  # check that the slot is still ours before retrying a failed write
    UNLED = 4  # heartbeats are missing: check on the leader before writing a sign of life


class LogLine(NamedTuple):
    """A request to log a line.  `level` is a level from the `logging` module."""

    level: int
    text: str


class Count(NamedTuple):
    """A request to increment a statistics counter (spec 02 §10.2)."""

    counter: str
    number: int = 1


class Publish(NamedTuple):
    """A request to publish the status before performing the remaining actions."""


FOUND_FENCED = "the quorum blocks show that this node was fenced"
"""The value of `Left.error` when a member discovers that it has been fenced.  Its node must then stop."""


class Left(NamedTuple):
    """A notification that the agent has stopped.  `error` is the reason, or None if it was asked to leave."""

    error: str | None


type Action = (
    Send | WriteEvent | ReadBlocks | StartServer | ContinueServer | StopServer | LogLine | Count | Publish | Left
)
