"""The assessment of a volume's health: its leader, its missing members, and each problem with its severity.  Pure."""

import shlex
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from enum import IntEnum

from scoutfs.advice import confirm_dead_advice, discard_log_advice
from scoutfs.archive.jobs.status import ArchiveStatus
from scoutfs.format.faults import NodeFaultKind
from scoutfs.format.quorum import SlotAddress
from scoutfs.metadata.usage import SpaceUsage
from scoutfs.quorum.overview import SlotState, SlotView
from scoutfs.tools.quorum.live import FenceRequest
from scoutfs.tools.status.faults import reported_fences, stall_descriptions
from scoutfs.tools.status.mounts import LocalNodeState
from scoutfs.tools.status.presence import absent_rids, silent_slots
from scoutfs.tools.status.redundancy import indispensable_hosts
from scoutfs.tools.status.volume import VolumeState
from scoutfs.waits import LONG_WAIT

LATE_COMMIT = 60.0
"""Seconds without a commit after which a problem is reported.  A node without changes counts as committed."""

LONG_STALL = 5.0
"""Seconds of hung or failing I/O after which a problem is reported."""

RECENT_FENCE = 3600.0
"""Seconds for which a fenced client that has not rejoined is reported as a problem.

The time is limited because a node without a quorum slot may have been shut down on purpose.
"""

_NO_BACKUP = (
    "the superblock has no backup, because the metadata is too small or too full for one: free or grow the metadata;"
    " the leader tries again whenever a node mounts or unmounts"
)


class ProblemSeverity(IntEnum):
    """The severity of a problem.  The worst one becomes the exit status of `scoutfs status`."""

    FINE = 0
    DEGRADED = 1
    DOWN = 2
    """No node can write, or programs are blocked by an intent log that cannot be replayed."""
    UNKNOWN = 3
    """A node or a device did not respond in time, or a part of the state could not be checked."""

    @property
    def rank(self) -> float:
        """The sort key for severities, which ranks a known outage above a missing response."""
        return ProblemSeverity.DOWN - 0.5 if self is ProblemSeverity.UNKNOWN else self


def worst(severities: Iterable[ProblemSeverity]) -> ProblemSeverity:
    """Return the worst of the given severities, or FINE if there are none."""
    return max(severities, key=lambda severity: severity.rank, default=ProblemSeverity.FINE)


@dataclass(frozen=True, slots=True)
class Problem:
    """A problem and its severity."""

    severity: ProblemSeverity
    text: str


@dataclass(frozen=True, slots=True)
class Thresholds:
    """The percentages of used space at which a volume counts as degraded (`warning`) and as full (`critical`)."""

    warning: float = 90.0
    critical: float = 100.0
    early_warning: float = 75.0
    """The warning threshold for space that cannot grow, because moving a volume takes planning."""

    def warning_for(self, part: SpaceUsage, volume: VolumeState | None) -> float:
        """Return the warning threshold for the metadata or the data of a volume."""
        return self.warning if _can_grow(part, volume) else self.early_warning


@dataclass(frozen=True, slots=True)
class LeaderStatus:
    """The current leader of a volume.  `address`, `slot` and `rid` are None if they are unknown.

    is_confirmed: True if its server is responding to a node on this host
    """

    term: int
    address: str | None
    slot: int | None
    rid: int | None
    is_confirmed: bool


@dataclass(frozen=True, slots=True)
class SlotReport:
    """The status of a quorum slot.  `missing` explains why it has no member, and is empty if it has one."""

    slot: int
    address: SlotAddress
    rid: int
    missing: str


@dataclass(frozen=True, slots=True)
class StatusReport:
    """The complete status of one volume, as `scoutfs status` reports it.

    fsid: None if nothing is known about the volume
    volume: the state on the metadata device, or None if that was not read
    mounts: the volume's nodes on this host
    leader: None if there is no leader
    slots: empty if the metadata device was not read
    notes: descriptions of the parts of the state that could not be checked
    archive: None if the volume has neither an archive nor quotas, or if they were not read
    """

    fsid: int | None
    volume: VolumeState | None
    mounts: tuple[LocalNodeState, ...]
    leader: LeaderStatus | None
    slots: tuple[SlotReport, ...]
    space: tuple[SpaceUsage, ...]
    fences: tuple[FenceRequest, ...]
    problems: tuple[Problem, ...]
    notes: tuple[str, ...] = ()
    archive: ArchiveStatus | None = None

    @property
    def severity(self) -> ProblemSeverity:
        """The severity of the worst problem.  Without one, it is FINE only if everything was checked."""
        if self.notes and not self.problems:
            return ProblemSeverity.UNKNOWN
        return worst(problem.severity for problem in self.problems)

    def sum_of(self, group: str, name: str) -> int:
        """Return the sum of the metric `name` in section `group` over all local nodes."""
        return int(sum(mount.number(group, name) or 0 for mount in self.mounts))

    @property
    def commit_age(self) -> float | None:
        """The longest time in seconds since any writable local node last committed, or None if there is none."""
        ages = [mount.number("commits", "age_secs") for mount in self.mounts]
        return max((age for age in ages if age is not None), default=None)


def votes_needed(volume: VolumeState, leader: LeaderStatus | None) -> int:
    """Return the number of votes needed to elect a leader.  A running cluster does not count members that left."""
    quorum = volume.quorum
    return quorum.config.votes_needed if leader is None else quorum.roster.votes_needed


def unreachable(text: str, severity: ProblemSeverity) -> StatusReport:
    """Return the report for a volume that cannot be reached at all, with `text` as its only problem."""
    return StatusReport(None, None, (), None, (), (), (), (Problem(severity, text),))


def judge(
    fsid: int | None,
    volume: VolumeState | None,
    mounts: tuple[LocalNodeState, ...],
    thresholds: Thresholds,
    *,
    failure: Problem | None = None,
    notes: tuple[str, ...] = (),
) -> StatusReport:
    """Assess a volume's state and return a report that lists its problems, worst first.

    mounts: the volume's nodes on this host
    failure: the problem to report if the metadata device could not be read
    """
    leader = _leader(volume, mounts)
    slots = () if volume is None else _slots(volume, mounts)
    space = _space(volume, mounts)
    fences = tuple(fence for mount in mounts if mount.view for fence in mount.view.fences)
    problems = [
        *_problems_of_the_quorum(volume, leader, slots, mounts),
        *_problems_of_redundancy(volume),
        *_problems_of_mounts(mounts),
        *_problems_of_nodes(mounts),
        *_problems_of_keys(mounts),
        *_problems_of_space(space, volume, mounts, thresholds),
        *_problems_of_fencing(fences),
        *_problems_of_replays(volume, mounts),
        *_problems_of_the_cluster(volume, mounts),
    ]
    if volume is not None and volume.damage:
        problems.append(Problem(ProblemSeverity.DEGRADED, f"{volume.damage}: run 'fsck.scoutfs DEVICES'"))
    if volume is not None and volume.lacks_backup:
        problems.append(Problem(ProblemSeverity.DEGRADED, _NO_BACKUP))
    if failure is not None:
        problems.append(failure)
    notes = (*notes, *_unchecked(volume, mounts))
    problems.sort(key=lambda problem: -problem.severity.rank)
    return StatusReport(fsid, volume, mounts, leader, slots, space, fences, tuple(problems), notes)


def _unchecked(volume: VolumeState | None, mounts: tuple[LocalNodeState, ...]) -> Iterator[str]:
    """Yield the parts of the state that the local nodes have not provided, each with the reason."""
    online = [mount for mount in mounts if not (mount.error or mount.is_offline)]
    if not online and (volume is None or volume.quorum.members):
        remedy = "run the command on a host that has the volume mounted, without norecovery"
        yield f"whether the recorded members are running, and the archive and quotas: {remedy}"
    for mount in online:
        if not mount.metrics:
            remedy = "if it runs the kernel module, run the command on a host with a user-space mount"
            yield f"the commits and errors of {mount.directory}, which publishes no metrics: {remedy}"
    served = [mount for mount in mounts if mount.is_served and "absent" in mount.cluster]
    if served and all(mount.cluster["absent"] is None for mount in served):
        reason = "the leader has not answered in time: repeat the command"
        if any(mount.cluster.get("leader_is_module") for mount in served):
            reason = "the leader runs the kernel module, which does not report them: see the kernel log of its host"
        yield f"the nodes of other hosts: {reason}"


def _leader(volume: VolumeState | None, mounts: tuple[LocalNodeState, ...]) -> LeaderStatus | None:
    connected = max((mount for mount in mounts if mount.server), key=lambda mount: mount.term, default=None)
    recorded = volume.quorum.server if volume is not None else None
    if recorded is not None and volume is not None and recorded.rid not in volume.dead:
        confirmed = connected is not None and connected.term >= recorded.term and connected.is_served
        if connected is None or connected.term <= recorded.term:
            address = str(volume.quorum.config.slots[recorded.slot])
            return LeaderStatus(recorded.term, address, recorded.slot, recorded.rid, confirmed)
    if connected is None:
        return None
    return LeaderStatus(connected.term, connected.server, None, None, connected.is_served)


def _slots(volume: VolumeState, mounts: tuple[LocalNodeState, ...]) -> tuple[SlotReport, ...]:
    silent = silent_slots(volume.quorum, mounts)
    return tuple(
        SlotReport(view.slot, view.address, view.rid, _missing(volume, view, silent) or silent.get(view.slot, ""))
        for view in volume.quorum.slots
    )


def _missing(volume: VolumeState, view: SlotView, silent: Collection[int]) -> str:
    """Return the reason why a quorum slot has no running member, judging by the metadata device, or "" if it has one.

    silent: the slots that are not responding to this host
    """
    if view.state is SlotState.UNREADABLE:
        return f"its quorum block is unreadable: {view.error}"
    if view.state is SlotState.UNUSED:
        return "it was never mounted"
    if view.rid in volume.dead:
        return "the processes of its node have exited"
    if _is_fenced(volume, view):
        return "its node was fenced: if its host is running, 'scoutfs status' there says why it has not rejoined"
    if not view.may_be_running:
        is_mounted = volume.trees is not None and view.rid in volume.trees.clients
        as_client = f"its node is only a client now: remount it with quorum_slot_nr={view.slot}, or remove the slot"
        return as_client if is_mounted else "it was unmounted"
    if any(lost.rid == view.rid for lost in volume.quorum.to_fence):
        return "its node lost leadership without stopping, and must be fenced"
    server = volume.quorum.server
    is_recorded = volume.trees is None or view.rid in volume.trees.clients
    follows = server is None or server.slot in (view.slot, *silent) or is_recorded
    return "" if follows else "the leader has no record of its node, which is joining, leaving or fenced"


def _is_fenced(volume: VolumeState, view: SlotView) -> bool:
    """Return True if a later leader has recorded that it fenced the node in this slot."""
    return view.state is SlotState.FENCED or (view.may_be_running and view.rid not in volume.quorum.roster.rids)


def _problems_of_the_quorum(
    volume: VolumeState | None,
    leader: LeaderStatus | None,
    slots: tuple[SlotReport, ...],
    mounts: tuple[LocalNodeState, ...],
) -> Iterator[Problem]:
    if volume is None:
        return
    needed = votes_needed(volume, leader)
    present = sum(not slot.missing for slot in slots)
    if not volume.quorum.members and leader is None:
        yield Problem(ProblemSeverity.DOWN, "the volume is not mounted: no quorum slot has a member")
        return
    are_mounted = all(
        view.may_be_running and not _is_fenced(volume, view) and view.rid not in volume.dead
        for view in volume.quorum.slots
    )
    remedy = "check their hosts, the network and the storage" if are_mounted else "mount more slots"
    waiting = [mount.directory for mount in mounts if mount.lacks_server and mount.view and mount.view.status]
    if waiting:
        remedy += (
            "; only if this host's network works and the missing hosts are powered off, not merely unreachable,"
            f" continue without them with scoutfs member take-over --keep-slots {shlex.quote(waiting[0])}"
        )
    if leader is None:
        why = "an election should finish within seconds"
        if present < needed:
            why = f"{present} of {len(slots)} slots have members, {needed} needed to elect a leader: {remedy}"
        yield Problem(ProblemSeverity.DOWN, f"there is no leader: {why}")
    elif present < needed:
        text = f"{present} of {len(slots)} slots have members, too few to elect another leader: {remedy}"
        yield Problem(ProblemSeverity.DEGRADED, text)
    for slot, view in zip(slots, volume.quorum.slots, strict=True):
        # Unreadable blocks are covered by `volume.quorum.problems` below, which also explains the consequences.
        if slot.missing and view.state is not SlotState.UNREADABLE:
            yield Problem(ProblemSeverity.DEGRADED, f"slot {slot.slot} at {slot.address} has no member: {slot.missing}")
    for text in volume.quorum.problems:
        yield Problem(ProblemSeverity.DEGRADED, text)


def _problems_of_redundancy(volume: VolumeState | None) -> Iterator[Problem]:
    """Yield a problem for each host whose loss would stop all the others."""
    if volume is None:
        return
    config = volume.quorum.config
    members = {view.rid for view in volume.quorum.slots}
    recorded = {} if volume.trees is None else volume.trees.clients
    clients = [address for rid, address in recorded.items() if rid not in members]
    for host, held in indispensable_hosts(config, clients).items():
        share = "the only quorum slot" if len(config.slots) == 1 else f"{held} of {len(config.slots)} quorum slots"
        text = f"{host} has {share}, so the other hosts cannot elect a leader if it fails"
        yield Problem(ProblemSeverity.DEGRADED, f"{text}: give more hosts a slot with 'scoutfs member add HOST'")


def _problems_of_mounts(mounts: tuple[LocalNodeState, ...]) -> Iterator[Problem]:
    online = [mount for mount in mounts if not mount.is_offline]
    # One failing node only degrades the volume.  If all of them fail, nothing on this host can write.
    may_write = any(mount.is_usable or mount.is_late for mount in online)
    may_read = any(mount.is_late or not mount.error for mount in mounts)
    severity = ProblemSeverity.DEGRADED if may_write else ProblemSeverity.DOWN
    if_offline = ProblemSeverity.DEGRADED if may_read else ProblemSeverity.DOWN
    for mount in mounts:
        if mount.is_late:
            yield Problem(ProblemSeverity.UNKNOWN, mount.error)
        elif mount.error:
            yield Problem(if_offline if mount.is_offline else severity, mount.error)
        elif not mount.is_offline and not mount.is_usable:
            yield Problem(severity, f"{mount.directory}: {mount.waiting or 'the node has no server'}")
    for mount in mounts:
        age = mount.number("commits", "age_secs")
        if age is not None and age > LATE_COMMIT:
            yield Problem(ProblemSeverity.DEGRADED, f"{mount.directory}: the last commit was {age:.0f} s ago")
        if reason := (mount.metrics.get("commits") or {}).get("intent_log_problem"):
            text = f"fsync is slow, because the node cannot use its intent log: {reason}"
            yield Problem(ProblemSeverity.DEGRADED, f"{mount.directory}: {text}")
        for name, what in (("lock_secs", "a cluster lock"), ("transaction_secs", "a step of its transaction")):
            waited = mount.number("waits", name) or 0
            if mount.is_usable and waited >= LONG_WAIT:
                yield Problem(ProblemSeverity.DEGRADED, f"{mount.directory}: waiting for {what} for {waited:.0f} s")
        if damage := mount.number("errors", "damage"):
            text = (
                f"{damage:.0f} requests have failed because of damage: see .scoutfs/errors, and run 'fsck.scoutfs"
                " DEVICES'"
            )
            yield Problem(ProblemSeverity.DEGRADED, f"{mount.directory}: {text}")
        if internal := mount.number("errors", "internal"):
            text = f"{internal:.0f} requests have failed with internal errors: see .scoutfs/errors"
            yield Problem(ProblemSeverity.DEGRADED, f"{mount.directory}: {text}")


def _problems_of_nodes(mounts: tuple[LocalNodeState, ...]) -> Iterator[Problem]:
    """Yield problems for I/O stalls on any host, and for fenced clients.  Fenced members are reported by slot."""
    for seconds, text in stall_descriptions(mounts):
        if seconds >= LONG_STALL:
            yield Problem(ProblemSeverity.DEGRADED, f"{text}: check the storage and the log of its host")
    for fence in reported_fences(mounts):
        if (
            fence.kind is not NodeFaultKind.DEAD
            and not (fence.is_member or fence.is_back)
            and fence.seconds < RECENT_FENCE
        ):
            text = f"the client at {fence.address} was fenced, and has not rejoined: see the log of its host"
            yield Problem(ProblemSeverity.DEGRADED, text)


def _problems_of_keys(mounts: tuple[LocalNodeState, ...]) -> Iterator[Problem]:
    """Yield a problem for each key file on this host that a node does not use."""
    for mount in mounts:
        if mount.key_problem:
            yield Problem(ProblemSeverity.DEGRADED, f"{mount.directory}: {mount.key_problem}")


def _space(volume: VolumeState | None, mounts: tuple[LocalNodeState, ...]) -> tuple[SpaceUsage, ...]:
    """Return the metadata and data usage, as the server reports it to a local node or else as read from the device."""
    for mount in mounts:
        if mount.metrics.get("space"):
            numbers = [mount.number("space", name) or 0 for name in _SPACE_FIELDS]
            break
    else:
        if volume is None or volume.trees is None:
            return ()
        numbers = [getattr(volume.trees.space, name) for name in _SPACE_FIELDS]
    free_meta, total_meta, free_data, total_data = map(int, numbers)
    return SpaceUsage.of_metadata(free_meta, total_meta), SpaceUsage.of_data(free_data, total_data)


_SPACE_FIELDS = ("free_meta_blocks", "total_meta_blocks", "free_data_blocks", "total_data_blocks")


def _can_grow(part: SpaceUsage, volume: VolumeState | None) -> bool:
    return part.name != "meta" or volume is None or not volume.is_single_device


def _problems_of_space(
    space: tuple[SpaceUsage, ...],
    volume: VolumeState | None,
    mounts: tuple[LocalNodeState, ...],
    thresholds: Thresholds,
) -> Iterator[Problem]:
    for part in space:
        if part.percent >= min(thresholds.warning_for(part, volume), thresholds.critical):
            # A large volume stays writable with 100 % of its metadata used.  The nodes report when writes fail.
            is_critical = part.percent >= thresholds.critical and (thresholds.critical < 100 or not part.free_blocks)
            severity = ProblemSeverity.DOWN if is_critical else ProblemSeverity.DEGRADED
            text = f"{part.whole_percent} % of the space for {part.title} is used"
            if not _can_grow(part, volume):
                text += ", and it cannot grow on one device: delete files, or move to two devices; see mkfs.scoutfs(8)"
            elif part.name == "meta" and volume is not None:
                text += ": delete files, or enlarge the metadata device and run 'scoutfs resize-devices'"
            yield Problem(severity, text)
    for mount in mounts:
        if mount.number("space", "writable_data_blocks") == 0:
            text = f"{mount.directory}: no space is left for writing: delete files, or grow the volume"
            yield Problem(ProblemSeverity.DOWN, text)
        if mount.number("space", "is_out_of_metadata"):
            text = f"{mount.directory}: no space is left for writing, because the metadata is full: delete files"
            yield Problem(ProblemSeverity.DOWN, text)


def _problems_of_fencing(fences: tuple[FenceRequest, ...]) -> Iterator[Problem]:
    for fence in fences:
        if fence.state != "fenced":
            state = "has failed" if fence.error else f"has been pending for {fence.elapsed} s"
            text = f"fencing of node {fence.rid:016x} at {fence.address} {state}: see scoutfs-fenced(8)"
            text += f"; {confirm_dead_advice([fence.rid], fence.address)}"
            yield Problem(ProblemSeverity.DEGRADED, text)


def _problems_of_replays(volume: VolumeState | None, mounts: tuple[LocalNodeState, ...]) -> Iterator[Problem]:
    """Yield a problem for each intent log that the leader cannot replay, and each node that it cannot reclaim.

    Only the leader's host knows of the failure.  Other hosts see a fenced node that is still recorded.
    """
    for mount in mounts:
        for fence in mount.view.fences if mount.view else ():
            if fence.replay_error:
                text = f"cannot replay the intent log of node {fence.rid:016x} at {fence.address}: {fence.replay_error}"
                advice = discard_log_advice(fence.rid)
                yield Problem(ProblemSeverity.DOWN, f"{text}; programs that need its locks wait: {advice}")
    is_leader_here = any(mount.view and mount.view.is_leader for mount in mounts)
    if volume is None or volume.trees is None or not (is_leader_here or volume.has_intent_log):
        return
    requested = {fence.rid for mount in mounts if mount.view for fence in mount.view.fences}
    for fault in reported_fences(mounts):
        if fault.rid in volume.trees.clients.keys() - requested and fault.seconds >= LONG_WAIT:
            text = f"node {fault.rid:016x} at {fault.address} is fenced, but the leader has not reclaimed it"
            advice = "the replay of its intent log may have failed: run 'scoutfs status' on the leader's host"
            if is_leader_here:
                advice = "see this host's log, and repair the volume with fsck.scoutfs(8) if it names a damaged block"
            yield Problem(ProblemSeverity.DEGRADED, f"{text}; {advice}")


def _problems_of_the_cluster(volume: VolumeState | None, mounts: tuple[LocalNodeState, ...]) -> Iterator[Problem]:
    """Yield problems for missing fencing, for unreachable clients, and for unfenced leaders that block a new server."""
    lacking = [name for name in ("member", "leader") if any(m.cluster.get(f"{name}_lacks_fencing") for m in mounts)]
    if lacking:
        where = "this host" if lacking[0] == "member" else "the leader's host"
        text = f"no fencing: the nodes do not use persistent reservations, and scoutfs-fenced is not running on {where}"
        yield Problem(ProblemSeverity.DEGRADED, f"{text}: the volume blocks if another host fails")
    in_slots = set() if volume is None else {slot.rid for slot in volume.quorum.slots}
    addresses = volume.trees.clients if volume is not None and volume.trees is not None else {}
    for rid in sorted(absent_rids(mounts) - in_slots):
        at = f" at {addresses[rid]}" if rid in addresses else ""
        text = f"node {rid:016x}{at} has no contact with the leader: other nodes may wait for its locks"
        yield Problem(ProblemSeverity.DEGRADED, text)
    if volume is not None and not any(mount.is_served for mount in mounts):
        for lost in volume.quorum.to_fence:
            node = f"node {lost.rid:016x} at {volume.quorum.config.slots[lost.slot].address}"
            text = f"no server can start until {node}, the leader of term {lost.term}, is fenced"
            yield Problem(ProblemSeverity.DOWN, text)
