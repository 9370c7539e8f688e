"""The actions that the election state machine asks its caller to perform, and the rules that configure it."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple, TypeAlias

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


Action: TypeAlias = (
    Send | WriteEvent | ReadBlocks | StartServer | ContinueServer | StopServer | LogLine | Count | Publish | Left
)


class Rules(NamedTuple):
    """Switches for each way in which our election differs from the kernel module's; spec 07 §10 explains them.

    All are compatible on the wire and on disk.  Tests turn one off to demonstrate the fault that it prevents.  With all
    of them off, the state machine follows spec 02 §4 exactly, except that it keeps receiving messages during a block
    update.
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
"""The default rules, with every deviation from the kernel module enabled."""

KERNEL_MODULE_RULES = Rules(*(False for _ in Rules._fields))
"""The kernel module's behaviour, with every deviation disabled."""
