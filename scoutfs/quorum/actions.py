"""Actions that an election returns to its caller, and the rules that an election runs with."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple, TypeAlias

from scoutfs.format.message import Message
from scoutfs.format.quorum import Event
from scoutfs.quorum.suspicion import DurableDoubt


class Send(NamedTuple):
    """Send one datagram to a slot, without blocking and without retry; failures are only counted."""

    to: int
    message: Message


class WriteEvent(NamedTuple):
    """Update one event of our quorum block (spec 02 §5.2); answer with `wrote` or `write_failed`.

    At most one update is in progress.  The block must belong to our mount, except for BEGIN and the STOP of a dead
    leader before it.  Each update also writes the current `Election.mark`.

    rid: mount that the record names, 0 for our own
    """

    event: Event
    term: int
    rid: int = 0


class ReadBlocks(NamedTuple):
    """Read the blocks of all present slots; answer with `blocks_read`.  At most one read is in progress."""


class StartServer(NamedTuple):
    """Start the server of `term` without blocking.

    confirm: True if our block still names an earlier leader.  The server then reports FENCED once every earlier leader
        is fenced, and waits for ContinueServer.
    doubt: our doubt of the previous leader
    """

    term: int
    confirm: bool = False
    doubt: DurableDoubt | None = None


class ContinueServer(NamedTuple):
    """Let the server leave the status FENCED: our ELECT is durable.  The server checks the blocks again first."""


class StopServer(NamedTuple):
    """Ask the server to stop, without blocking."""


class ReadPurpose(Enum):
    """Purpose of a read of the quorum blocks."""

    CAMPAIGN = 1
    WATCH = 2
    RETRY = 3
    UNLED = 4


class LogLine(NamedTuple):
    """Log a line; `level` is a level of the standard library's logging."""

    level: int
    text: str


class Count(NamedTuple):
    """Add to a counter of spec 02 §10.2."""

    counter: str
    number: int = 1


class Publish(NamedTuple):
    """Publish the status before performing the actions that follow."""


FOUND_FENCED = "the quorum blocks show that this node was fenced"
"""`Left.error` of a member that has learned of its fence; its node has to end."""


class Left(NamedTuple):
    """End of the agent; `error` is the reason, None after a requested leave."""

    error: str | None


Action: TypeAlias = (
    Send | WriteEvent | ReadBlocks | StartServer | ContinueServer | StopServer | LogLine | Count | Publish | Left
)


class Rules(NamedTuple):
    """Deviations of the election from the original; spec 07 §10 explains each one.

    All are compatible on the wire and on disk.  Tests switch one off to show the fault that it prevents.  With all of
    them off, the machine follows spec 02 §4 exactly, except that it receives messages while a block update is written.
    """

    abstain_in_start_term: bool = True
    keep_vote_after_resigning: bool = True
    persist_before_sending: bool = True
    read_before_campaign: bool = True
    defer_to_heard_leader: bool = True
    repeat_request_while_isolated: bool = True
    yield_before_requesting: bool = True
    decline_while_led: bool = True
    watch_blocks_while_leading: bool = True
    stop_server_on_fatal_error: bool = True
    ignore_rival_heartbeat: bool = True
    follow_the_winner: bool = True
    refuse_absurd_terms: bool = True
    ignore_own_slot: bool = True
    jitter_heartbeat_timeout: bool = True
    wait_for_server_when_leaving: bool = True
    remember_overwritten_leader: bool = True
    campaign_after_own_death: bool = True
    back_off_after_failed_server: bool = True
    resign_if_unreachable: bool = True
    check_senders: bool = True
    repeat_failed_writes: bool = True
    show_life_without_leader: bool = True
    count_remaining_members: bool = True
    break_ties_by_disk: bool = True
    follow_changes: bool = True
    campaign_before_module: bool = True
    challenge_module: bool = True
    doubt_silent_leader: bool = True


STRICT_RULES = Rules()
"""All deviations on: the default."""

ORIGINAL_RULES = Rules(*(False for _ in Rules._fields))
"""All deviations off: the behaviour of the original."""
