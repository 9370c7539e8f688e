"""Fault injection for a simulated cluster.  A fault schedule is plain data, so it can be replayed and minimized."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from random import Random

from scoutfs.fencing.leases import DRIFT
from scoutfs.quorum.led_server import ServerStatus
from tests.simulation.cluster import SimulatedCluster, links_between
from tests.simulation.disk import DiskPath, address_of
from tests.simulation.member import SimulatedMember
from tests.simulation.world import Fencing


class FaultKind(StrEnum):
    """The kinds of faults.  Each one documents how it uses `slot`, `peer`, `seconds` and `amount` (0 to 1)."""

    CRASH = "crash"
    """The node in `slot` crashes, and is restarted after `seconds`."""
    CRASH_AFTER = "crash after"
    """The node in `slot` crashes after 12·`amount` actions, or at most 5 s, and is restarted `seconds` later."""
    REBOOT = "reboot"
    """The node in `slot` crashes as with CRASH, but its successor has proof that it is dead."""
    UNMOUNT = "unmount"
    """The node in `slot` is unmounted, and is restarted once it has left and `seconds` have passed."""
    FORCE_UNMOUNT = "forced unmount"
    """The node in `slot` is force-unmounted, and is restarted after `seconds`."""
    PAUSE = "pause"
    """The process in `slot` is paused for `seconds`."""
    CUT = "cut"
    """All datagrams from `slot` to `peer` are dropped for `seconds`."""
    ISOLATE = "isolate"
    """All datagrams to and from `slot` are dropped for `seconds`."""
    MUTE = "mute"
    """All datagrams from `slot` are dropped for `seconds`."""
    SPLIT = "split"
    """The slots numbered below `slot` are partitioned from the rest for `seconds`."""
    OUTAGE = "outage"
    """All datagrams are dropped for `seconds`, as when a switch reboots."""
    LOSS = "loss"
    """Each datagram is lost with probability `amount`, for `seconds`."""
    CORRUPTION = "corruption"
    """Each datagram is corrupted with probability `amount`, for `seconds`."""
    DUPLICATION = "duplication"
    """Each datagram is duplicated with probability `amount`, for `seconds`."""
    REORDERING = "reordering"
    """Each datagram is delayed and may be overtaken, with probability `amount`, for `seconds`."""
    DELAY = "delay"
    """Datagrams are delayed by up to 0.2·`amount` seconds, for `seconds`."""
    SLOW_DISK = "slow disk"
    """Disk I/O from `slot` is slower by a factor of 1 + 200·`amount`, for `seconds`."""
    STALLED_DISK = "stalled disk"
    """Disk I/O from `slot` hangs for `seconds`."""
    READ_ERROR = "read error"
    """The node in `slot` cannot read the quorum block of `peer` for `seconds`."""
    FLAKY_READS = "flaky reads"
    """Each block read by the node in `slot` fails with probability `amount`, for `seconds`."""
    WRITE_ERROR = "write error"
    """Disk writes from `slot` fail for `seconds`."""
    STORAGE_FAILS = "storage fails"
    """All hosts' disk writes fail for `seconds`, which stops the servers.  Reads fail too if `amount` exceeds 0.25."""
    STORAGE_HANGS = "storage hangs"
    """Disk I/O from all hosts hangs for `seconds`."""
    SERVER_FAILURE = "server failure"
    """The server running in `slot` fails."""
    FENCE_ERROR = "fence error"
    """The fence agent on the host of `slot` reports errors for `seconds`."""
    FENCE_ABSENT = "fence agent absent"
    """The fence agent on the host of `slot` is down for `seconds`."""
    REPLACE = "replace"
    """The node in `slot` is paused for `seconds` while a second node takes the slot, violating assumption A1."""
    ADD = "add"
    """Host number `peer` is given `slot` (by force if `amount` exceeds 0.5), and mounts `seconds` after the command."""
    REMOVE = "remove"
    """The slot `slot` is removed, along with `peer` if `amount` is below 0.25, and by force if it exceeds 0.5."""
    LEAD = "lead"
    """Leadership is handed over to the member in `slot`."""
    RESIGN = "resign"
    """The member in `slot` gives up its slot, and is restarted `seconds` after the command."""
    TAKE_OVER = "take over"
    """The member in `slot` forces its own election."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that starts at time `at`, in seconds.  `kind` determines the meaning of the other fields."""

    at: float
    kind: FaultKind
    slot: int = 0
    peer: int = 0
    seconds: float = 1.0
    amount: float = 0.5

    def __str__(self) -> str:
        values = {"slot": self.slot, "peer": self.peer, "s": self.seconds, "p": self.amount, "n": int(12 * self.amount)}
        return _TEXT[self.kind].format(**values, delay=200 * self.amount, slow=1 + 200 * self.amount)


_TEXT: Mapping[FaultKind, str] = frozendict(
    {
        FaultKind.CRASH: "slot {slot} crashes, mounted again after {s:.3f} s",
        FaultKind.CRASH_AFTER: "slot {slot} crashes after {n} more actions, mounted again after {s:.3f} s",
        FaultKind.REBOOT: "the host of slot {slot} is rebooted, mounted again after {s:.3f} s",
        FaultKind.UNMOUNT: "slot {slot} is unmounted, mounted again after {s:.3f} s",
        FaultKind.FORCE_UNMOUNT: "slot {slot} is force-unmounted, mounted again after {s:.3f} s",
        FaultKind.PAUSE: "slot {slot} is paused for {s:.3f} s",
        FaultKind.CUT: "no datagram gets from slot {slot} to slot {peer} for {s:.3f} s",
        FaultKind.ISOLATE: "slot {slot} is isolated for {s:.3f} s",
        FaultKind.MUTE: "no datagram from slot {slot} arrives for {s:.3f} s",
        FaultKind.SPLIT: "slots below {slot} and the others cannot reach each other for {s:.3f} s",
        FaultKind.OUTAGE: "no datagram arrives for {s:.3f} s",
        FaultKind.LOSS: "datagrams are lost with probability {p:.2f} for {s:.3f} s",
        FaultKind.CORRUPTION: "datagrams are corrupted with probability {p:.2f} for {s:.3f} s",
        FaultKind.DUPLICATION: "datagrams arrive twice with probability {p:.2f} for {s:.3f} s",
        FaultKind.REORDERING: "datagrams are reordered with probability {p:.2f} for {s:.3f} s",
        FaultKind.DELAY: "datagrams take up to {delay:.0f} ms for {s:.3f} s",
        FaultKind.SLOW_DISK: "the disk of slot {slot} is {slow:.0f} times slower for {s:.3f} s",
        FaultKind.STALLED_DISK: "the disk of slot {slot} is stalled for {s:.3f} s",
        FaultKind.READ_ERROR: "slot {slot} cannot read the block of slot {peer} for {s:.3f} s",
        FaultKind.FLAKY_READS: "reads of slot {slot} fail with probability {p:.2f} for {s:.3f} s",
        FaultKind.WRITE_ERROR: "writes of slot {slot} fail for {s:.3f} s",
        FaultKind.STORAGE_FAILS: "the storage fails for all slots for {s:.3f} s",
        FaultKind.STORAGE_HANGS: "the storage hangs for all slots for {s:.3f} s",
        FaultKind.SERVER_FAILURE: "the server of slot {slot} fails",
        FaultKind.FENCE_ERROR: "the fence agent of slot {slot} reports errors for {s:.3f} s",
        FaultKind.FENCE_ABSENT: "the fence agent of slot {slot} is not running for {s:.3f} s",
        FaultKind.REPLACE: "slot {slot} is mounted elsewhere while its node is paused for {s:.3f} s",
        FaultKind.ADD: "command: give slot {slot} to its host {peer}",
        FaultKind.REMOVE: "command: remove slot {slot}",
        FaultKind.LEAD: "command: let slot {slot} lead",
        FaultKind.RESIGN: "command: make the node in slot {slot} a client",
        FaultKind.TAKE_OVER: "command: let slot {slot} take over",
    }
)


@dataclass(frozen=True, slots=True)
class Scenario:
    """A recipe for generating random faults.

    weights: relative frequency of each kind of fault
    gap: mean time between faults, in seconds
    originals: number of members that follow the kernel module's rules
    evicts, writers, spares, rejoins: see `ClusterConfig`
    leases: sets both `leases` and `varies` in `ClusterConfig`
    """

    text: str
    weights: Mapping[FaultKind, float]
    gap: float = 4.0
    originals: int = 0
    heartbeat_timeouts: tuple[float, ...] = (2.0, 10.0)
    clock_drift: float = 0.0005
    evicts: bool = False
    writers: int | None = None
    spares: int | None = None
    leases: bool = False
    rejoins: bool = False


_NETWORK = {
    FaultKind.CUT: 3.0,
    FaultKind.ISOLATE: 3.0,
    FaultKind.MUTE: 2.0,
    FaultKind.SPLIT: 2.0,
    FaultKind.LOSS: 3.0,
    FaultKind.CORRUPTION: 1.0,
    FaultKind.DUPLICATION: 1.0,
    FaultKind.REORDERING: 1.0,
    FaultKind.DELAY: 1.0,
}
_MOUNTS = {
    FaultKind.CRASH: 3.0,
    FaultKind.CRASH_AFTER: 3.0,
    FaultKind.UNMOUNT: 2.0,
    FaultKind.FORCE_UNMOUNT: 1.0,
    FaultKind.PAUSE: 3.0,
    FaultKind.SERVER_FAILURE: 2.0,
}
_DISKS = {
    FaultKind.SLOW_DISK: 2.0,
    FaultKind.STALLED_DISK: 2.0,
    FaultKind.READ_ERROR: 1.0,
    FaultKind.FLAKY_READS: 1.0,
    FaultKind.WRITE_ERROR: 1.0,
}
_FENCING = {FaultKind.FENCE_ERROR: 1.0, FaultKind.FENCE_ABSENT: 0.5}
_ALL = {**_NETWORK, **_MOUNTS, **_DISKS, **_FENCING}
CHANGES = {
    FaultKind.ADD: 16.0,
    FaultKind.REMOVE: 8.0,
    FaultKind.LEAD: 4.0,
    FaultKind.RESIGN: 3.0,
    FaultKind.TAKE_OVER: 4.0,
}
"""Weights of the fault kinds that are membership commands.  They require a cluster with `spares`."""

SCENARIOS: Mapping[str, Scenario] = frozendict(
    {
        "faulty": Scenario("occasional faults of every kind", _ALL),
        "storm": Scenario("constant faults of every kind", _ALL, gap=0.7),
        "calm": Scenario("no faults", {}),
        "network": Scenario("cut links; lost, late and duplicate datagrams", _NETWORK, gap=2.0),
        "mounts": Scenario("nodes start, leave, pause and crash", _MOUNTS, gap=2.0),
        "disks": Scenario("disks stall and fail, nodes crash", {**_DISKS, **_FENCING, FaultKind.CRASH: 4.0}, gap=2.0),
        "restarts": Scenario(
            "members crash and restart immediately, datagrams are late",
            {
                FaultKind.CRASH: 2.0,
                FaultKind.CRASH_AFTER: 4.0,
                FaultKind.DELAY: 1.0,
                FaultKind.LOSS: 1.0,
                FaultKind.CUT: 1.0,
            },
            gap=0.5,
            heartbeat_timeouts=(2.0,),
        ),
        "replaced": Scenario(
            "slots are mounted elsewhere while their nodes are alive", {**_ALL, FaultKind.REPLACE: 8.0}, gap=3.0
        ),
        "reboots": Scenario(
            "hosts reboot and prove that their nodes are dead",
            {**_ALL, FaultKind.REBOOT: 20.0, FaultKind.REPLACE: 2.0},
            gap=1.5,
        ),
        "outages": Scenario(
            "the network or the storage fails for all hosts, and servers fence silent members",
            {
                **_ALL,
                FaultKind.OUTAGE: 8.0,
                FaultKind.STORAGE_FAILS: 8.0,
                FaultKind.STORAGE_HANGS: 4.0,
                FaultKind.UNMOUNT: 8.0,
            },
            evicts=True,
        ),
        "leaving": Scenario(
            "members ask their server before they leave, hosts reboot, and the storage fails",
            {
                FaultKind.UNMOUNT: 16.0,
                FaultKind.REBOOT: 3.0,
                FaultKind.CRASH: 1.0,
                FaultKind.STORAGE_FAILS: 1.0,
                FaultKind.STORAGE_HANGS: 1.0,
            },
            evicts=True,
            writers=2,
        ),
        "changes": Scenario(
            "slots are added, moved and removed, leaders hand over and members take over, amid faults of every kind",
            {**_ALL, **CHANGES, FaultKind.REBOOT: 2.0},
            gap=1.2,
            evicts=True,
            spares=2,
        ),
        "leases": Scenario(
            "servers grant leases; clocks, heartbeat timeouts and versions differ, amid faults and changes",
            {**_ALL, **CHANGES, FaultKind.CRASH: 12.0, FaultKind.PAUSE: 12.0, FaultKind.OUTAGE: 4.0},
            gap=1.5,
            heartbeat_timeouts=(10.0,),
            clock_drift=DRIFT / (2 + DRIFT),
            evicts=True,
            spares=2,
            leases=True,
        ),
        "rejoins": Scenario(
            "members are fenced and rejoin by themselves, amid faults and changes",
            {**_ALL, FaultKind.ISOLATE: 16.0, FaultKind.PAUSE: 16.0, FaultKind.REBOOT: 2.0}
            | {kind: weight / 8 for kind, weight in CHANGES.items()},
            gap=3.0,
            heartbeat_timeouts=(2.0, 2.0, 10.0),
            evicts=True,
            writers=0,
            spares=1,
            rejoins=True,
        ),
        "mixed": Scenario("one member follows the rules of the kernel module", _ALL, originals=1),
        "original": Scenario("all members follow the rules of the kernel module", _ALL, originals=15),
    }
)


def random_faults(random: Random, scenario: Scenario, slots: Sequence[int], seconds: float) -> list[Fault]:
    """Generate random faults for a run that lasts `seconds`, in chronological order."""
    faults: list[Fault] = []
    if not scenario.weights:
        return faults
    kinds = list(scenario.weights)
    weights = list(scenario.weights.values())
    time = random.expovariate(1.0 / scenario.gap)
    while time < seconds:
        is_long = random.random() < 0.3
        kind = random.choices(kinds, weights)[0]
        slot = random.choice(slots)
        peer = random.choice(slots)
        duration = random.uniform(5.0, 40.0) if is_long else random.expovariate(1.0)
        amount = random.random() ** 2
        faults.append(Fault(round(time, 6), kind, slot, peer, round(duration, 6), round(amount, 4)))
        time += random.expovariate(1.0 / scenario.gap)
    return faults


def inject(cluster: SimulatedCluster, faults: Sequence[Fault]) -> None:
    """Schedule faults in a cluster.  Their start times are relative to the current time."""
    for fault in faults:
        if fault.slot in cluster.slots and fault.peer in cluster.slots:
            cluster.schedule.at(cluster.now + fault.at, _apply, cluster, fault)


def _apply(cluster: SimulatedCluster, fault: Fault) -> None:
    cluster.tell(None, "fault", str(fault))
    if fault.kind is not FaultKind.UNMOUNT:
        cluster.departures.disturb(0.0 if fault.kind in (FaultKind.CRASH, FaultKind.REBOOT) else fault.seconds)
    if fault.kind in _MOUNT_FAULTS:
        _mount_fault(cluster, fault)
    elif fault.kind in CHANGES:
        _change(cluster, fault)
    elif fault.kind in _LINKS:
        links = _LINKS[fault.kind](cluster, fault)
        cluster.network.cut(links)
        _later(cluster, fault, lambda: cluster.network.mend(links))
    elif fault.kind in _PROBABILITIES:
        cluster.network.set_faults(**{_PROBABILITIES[fault.kind]: fault.amount})
        _later(cluster, fault, cluster.network.set_faults)
    elif fault.kind is FaultKind.DELAY:
        cluster.network.set_delay((0.0, 0.2 * fault.amount))
        _later(cluster, fault, lambda: cluster.network.set_delay(cluster.config.network_delay))
    elif fault.kind in (FaultKind.FENCE_ERROR, FaultKind.FENCE_ABSENT):
        cluster.fencing[fault.slot] = Fencing.FAILS if fault.kind is FaultKind.FENCE_ERROR else Fencing.ABSENT
        _later(cluster, fault, lambda: cluster.fencing.update({fault.slot: Fencing.WORKS}))
    elif fault.kind in (FaultKind.STORAGE_FAILS, FaultKind.STORAGE_HANGS):
        for slot in cluster.slots:
            _disk_fault(cluster, replace(fault, slot=slot))
    else:
        _disk_fault(cluster, fault)


_MOUNT_FAULTS = frozenset(_MOUNTS) | {FaultKind.REPLACE, FaultKind.REBOOT}
_PROBABILITIES = {
    FaultKind.LOSS: "loss",
    FaultKind.CORRUPTION: "corruption",
    FaultKind.DUPLICATION: "duplication",
    FaultKind.REORDERING: "reordering",
}
_LINKS: dict[FaultKind, Callable[[SimulatedCluster, Fault], list[tuple[int, int]]]] = {
    FaultKind.CUT: lambda cluster, fault: [(fault.slot, fault.peer)],
    FaultKind.MUTE: lambda cluster, fault: [(fault.slot, peer) for peer in cluster.slots],
    FaultKind.ISOLATE: lambda cluster, fault: links_between((fault.slot,), cluster.slots),
    FaultKind.OUTAGE: lambda cluster, fault: links_between(cluster.slots, cluster.slots),
    FaultKind.SPLIT: lambda cluster, fault: links_between(
        [slot for slot in cluster.slots if slot < fault.slot], [slot for slot in cluster.slots if slot >= fault.slot]
    ),
}


def _mount_fault(cluster: SimulatedCluster, fault: Fault) -> None:
    member = cluster.members.get(fault.slot)
    if member is None:
        _fault_while_rejoining(cluster, fault)
        return
    match fault.kind:
        case FaultKind.CRASH:
            member.crash()
        case FaultKind.REBOOT:
            cluster.reboot(fault.slot)
        case FaultKind.CRASH_AFTER:
            member.actions_to_crash = int(12 * fault.amount)
            cluster.schedule.at(cluster.now + 5.0, _crash_now, member)
            cluster.schedule.at(cluster.now + 5.0 + fault.seconds, _mount_again, cluster, fault)
        case FaultKind.UNMOUNT:
            cluster.departures.unmount(member)
        case FaultKind.FORCE_UNMOUNT:
            member.force_unmount()
        case FaultKind.PAUSE:
            member.pause(fault.seconds)
        case FaultKind.SERVER_FAILURE:
            member.server.fail()
        case FaultKind.REPLACE:
            member.pause(fault.seconds)
            if fault.slot in cluster.disk.config.slots:
                cluster.start(fault.slot)
    _later(cluster, fault, lambda: _mount_again(cluster, fault))


def _fault_while_rejoining(cluster: SimulatedCluster, fault: Fault) -> None:
    if (mount := cluster.rejoins.of(fault.slot)) is None or fault.kind is FaultKind.SERVER_FAILURE:
        return
    node = mount.node
    if fault.kind is FaultKind.PAUSE:
        node.paused_until = max(node.paused_until, cluster.now + fault.seconds)
        return
    del cluster.rejoins.waiting[node.address]
    if fault.kind is FaultKind.REBOOT:
        cluster.proofs[node.slot].add(node.rid)
    _later(cluster, fault, lambda: _mount_again(cluster, fault))


def _change(cluster: SimulatedCluster, fault: Fault) -> None:
    changes = cluster.changes
    slots = cluster.disk.config.slots
    member = cluster.members.get(fault.slot)
    force = fault.amount > 0.5
    if fault.kind is FaultKind.ADD:
        command = changes.change({**slots, fault.slot: address_of(fault.slot, fault.peer)}, force=force)
    elif fault.kind is FaultKind.REMOVE:
        removed = {fault.slot, fault.peer if fault.amount < 0.25 else fault.slot}
        command = changes.change({slot: slots[slot] for slot in slots if slot not in removed}, force=force)
    elif fault.kind is FaultKind.LEAD:
        command = changes.lead(fault.slot)
    elif member is not None and member.participates:
        command = changes.resign(member) if fault.kind is FaultKind.RESIGN else changes.take_over(member)
    else:
        return
    changes.start(command, lambda reply: _later(cluster, fault, lambda: _mount_again(cluster, fault)))


def _disk_fault(cluster: SimulatedCluster, fault: Fault) -> None:
    path = cluster.paths[fault.slot]
    match fault.kind:
        case FaultKind.SLOW_DISK:
            path.slowness = 1.0 + 200.0 * fault.amount
        case FaultKind.STALLED_DISK | FaultKind.STORAGE_HANGS:
            path.stalled_until = cluster.now + fault.seconds
        case FaultKind.READ_ERROR:
            path.unreadable |= {fault.peer}
        case FaultKind.FLAKY_READS:
            path.flakiness = fault.amount
        case FaultKind.WRITE_ERROR:
            path.unwritable = True
        case FaultKind.STORAGE_FAILS:
            path.unwritable = True
            path.flakiness = 1.0 if fault.amount > 0.25 else 0.0
            if fault.slot in cluster.members:
                cluster.members[fault.slot].server.fail()
    _later(cluster, fault, lambda: _mend_disk(cluster, fault))


def _mend_disk(cluster: SimulatedCluster, fault: Fault) -> None:
    cluster.paths[fault.slot] = DiskPath()
    _mount_again(cluster, fault)


def _mount_again(cluster: SimulatedCluster, fault: Fault, _: object = None) -> None:
    """Restart a configured slot's node if it has exited, failed or has a stale address.  Wait if it is leaving."""
    member = cluster.members.get(fault.slot)
    address = cluster.disk.config.slots.get(fault.slot)
    if member is not None and (member.leaving or member.rid in cluster.departures.waiting):
        cluster.schedule.at(cluster.now + 1.0, _mount_again, cluster, fault)
        return
    gave_up = member is not None and member.election is not None and member.election.finished
    if member is not None and gave_up and member.server.status is ServerStatus.DOWN:
        member.crash("is unmounted because its agent has failed")
        member = None
    if address is not None and (member is None or member.address != address) and not cluster.rejoins.of(fault.slot):
        cluster.start(fault.slot)


def _crash_now(member: SimulatedMember, _: object) -> None:
    if member.actions_to_crash >= 0:
        member.crash()


def _later(cluster: SimulatedCluster, fault: Fault, undo: Callable[[], None]) -> None:
    cluster.schedule.at(cluster.now + fault.seconds, _undo, undo)


def _undo(undo: Callable[[], None], _: None) -> None:
    undo()
