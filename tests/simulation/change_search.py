"""Exhaustive search of live changes of the slots, with the decisions of real servers (spec 07 §4).

The model has no votes and no time: a member may be elected at any moment, in the greatest recorded term or the next
one, and may pause for ever between two steps.  So it covers every rule for votes, take-overs and hand-overs too.  Each
read of a starting server and each write is a step.  A write replaces the block with one that was read a step earlier.
A leader takes every live mount for connected, and every change is forced.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterator
from enum import Enum, auto
from functools import cache
from itertools import product
from typing import NamedTuple

from scoutfs.format.mark import Mark, MemberFeature
from scoutfs.format.members import MembersAction, MembersRequest
from scoutfs.format.quorum import Event, EventRecord, QuorumBlock, QuorumConfig
from scoutfs.quorum.changes import Commit, Situation, Step, next_step
from scoutfs.quorum.leaders import greatest_fence, greatest_term, later_leader, previous_leaders, rival
from tests.simulation.config import STRICT_SERVER_RULES, ServerRules
from tests.simulation.disk import address_of
from tests.simulation.search import Result, path_to, with_item

type Decide = Callable[[Situation, int, MembersRequest], Step]


class ChangeBounds(NamedTuple):
    """Limits of a search.

    mounts: number of later mounts: of an added slot, or of a slot whose mount crashes for that
    slow_begin: True if a mount may pause between reading the slots and recording BEGIN, which violates assumption A1
    at_start: number of slots at the start, all mounted and with host 0; by default every number
    """

    slots: int = 3
    elections: int = 2
    changes: int = 2
    mounts: int = 1
    slow_begin: bool = False
    at_start: int = 0


class _Next(Enum):
    BEGIN = auto()
    NOTHING = auto()
    ELECT = auto()
    READ = auto()
    FENCE_REQUEST = auto()
    CHECK = auto()
    FENCE = auto()
    SERVE = auto()
    STOP = auto()


class _Config(NamedTuple):
    """Version, and the host of each slot, None for an unused one."""

    version: int
    hosts: tuple[int | None, ...]

    @property
    def slots(self) -> list[int]:
        return [slot for slot, host in enumerate(self.hosts) if host is not None]


type _Block = tuple[tuple[int, int], ...]
"""Rid and term of each event."""

_EMPTY: _Block = ((0, 0),) * len(Event)
_OLD: _Block = ((0x999, 9),) * len(Event)
"""Block of a slot that led long ago, and was removed offline."""


class _Mount(NamedTuple):
    """Live mount; the digits of its rid are host, slot and a serial number.

    block: its block as it has read it
    seen: blocks that its server has read so far
    victims: slots and rids of the fence requests that it has to make
    is_outdated: True if its configuration was replaced before its ELECT
    emptied, commit: slots to empty, and the configuration to commit after that
    """

    rid: int
    step: _Next = _Next.NOTHING
    block: _Block = _EMPTY
    config: _Config = _Config(0, ())
    term: int = 0
    seen: tuple[_Block, ...] = ()
    victims: tuple[tuple[int, int], ...] = ()
    fenced: frozenset[int] = frozenset()
    is_outdated: bool = False
    emptied: tuple[int, ...] = ()
    commit: _Config | None = None

    @property
    def slot(self) -> int:
        return self.rid >> 4 & 0xF


class _World(NamedTuple):
    """State of the cluster; `elections` and `later_mounts` are those that remain."""

    config: _Config
    blocks: tuple[_Block, ...]
    mounts: frozenset[_Mount]
    elections: int
    later_mounts: int
    confirmed: frozenset[int] = frozenset()


type _Steps = Iterator[tuple[str, _World, str | None]]


def search_changes(
    bounds: ChangeBounds,
    rules: ServerRules = STRICT_SERVER_RULES,
    decide: Decide = next_step,
    *,
    only: Collection[str] = (),
) -> Result:
    """Search breadth first; returns the first violation, with a shortest path.

    The invariants are I13, C1, C3, C4, C5 and C7 of `tests.simulation.invariants`, and two more: no live mount is
    confirmed as dead (C8), and no leader has one of its own term fenced (C9).

    only: ids of the invariants to check, empty for all
    """
    model = _Model(bounds, rules, decide)
    origins: dict[_World, tuple[_World, str] | None] = dict.fromkeys(model.starts())
    queue, steps, depth = deque((world, 0) for world in origins), 0, 0
    while queue:
        world, depth = queue.popleft()
        for text, following, violation in model.following(world):
            steps += 1
            if violation is not None and (not only or violation.partition(":")[0] in only):
                return Result(len(origins), steps, depth + 1, violation, (*path_to(origins, world), text))
            if following not in origins:
                origins[following] = world, text
                queue.append((following, depth + 1))
    return Result(len(origins), steps, depth)


class _Model:
    def __init__(self, bounds: ChangeBounds, rules: ServerRules, decide: Decide) -> None:
        self._bounds, self._rules, self._decide = bounds, rules, decide
        self._commits = cache(self._possible_commits)

    def starts(self) -> Iterator[_World]:
        bounds = self._bounds
        counts = [bounds.at_start] if bounds.at_start else range(1, bounds.slots + 1)
        for count, spare in product(counts, (_EMPTY, _OLD)):
            rids, unused = [slot << 4 | 0xF for slot in range(count)], bounds.slots - count
            blocks = (*(_recorded(_EMPTY, Event.BEGIN, rid, 0) for rid in rids), *(spare,) * unused)
            config = _Config(1, (0,) * count + (None,) * unused)
            yield _World(config, blocks, frozenset(map(_Mount, rids)), bounds.elections, bounds.mounts)

    def following(self, world: _World) -> _Steps:
        for mount in world.mounts:
            rest = world._replace(mounts=world.mounts - {mount})
            for text, following, violation in self._steps(rest, mount):
                yield f"mount {mount.rid:03x} {text}", following, violation
        for slot, host in enumerate(world.config.hosts if world.later_mounts else ()):
            if host is not None:
                rid = host << 8 | slot << 4 | world.later_mounts
                others = frozenset(mount for mount in world.mounts if mount.rid >> 4 != rid >> 4)
                rest = world._replace(mounts=others, later_mounts=world.later_mounts - 1)
                mount = _Mount(rid, _Next.BEGIN, world.blocks[slot])
                following = _with(rest, mount) if self._bounds.slow_begin else next(self._steps(rest, mount))[1]
                yield f"mount {rid:03x} starts", following, None

    def _steps(self, world: _World, mount: _Mount) -> _Steps:
        """Yield the steps of a mount that is not part of `world`."""
        match mount.step:
            case _Next.BEGIN:
                yield "writes BEGIN", _with(_wrote(world, mount, Event.BEGIN), _Mount(mount.rid)), None
            case _Next.NOTHING:
                yield from self._idle(world, mount)
            case _Next.ELECT:
                world = _wrote(world, mount, Event.ELECT)
                mount = mount._replace(block=world.blocks[mount.slot], is_outdated=mount.config != world.config)
                yield f"writes ELECT {mount.term}", _with(world, mount, _Next.READ), None
            case _Next.READ:
                yield self._read(world, mount)
            case _Next.FENCE_REQUEST:
                yield self._fence(world, mount)
            case _Next.CHECK if self._rules.check_version and world.config != mount.config:
                yield "finds other slots", _with(world, _stopping(mount)), None
            case _Next.CHECK:
                is_second = any(other.step in (_Next.FENCE, _Next.SERVE) for other in world.mounts)
                yield "serves", _with(world, mount, _Next.FENCE), "I13: two servers" if is_second else None
            case _Next.STOP:
                yield "writes STOP", _with(_wrote(world, mount, Event.STOP), _Mount(mount.rid)), None
            case _Next.FENCE | _Next.SERVE:
                yield from self._serving(world, mount)

    def _idle(self, world: _World, mount: _Mount) -> _Steps:
        config, own = world.config, world.blocks[mount.slot]
        mount = mount._replace(block=own)
        if own[Event.BEGIN][0] != mount.rid:
            yield "has lost its slot", world, None
        elif config.hosts[mount.slot] != mount.rid >> 8:
            yield "writes END", _wrote(world, mount, Event.END), None
        elif world.elections:
            recorded = (other.term for other in world.mounts if other.slot in config.slots)  # as TERM
            top = max([greatest_term(_decoded(config, world.blocks)), *recorded])
            for term in {max(top, own[Event.ELECT][1] + 1), top + 1}:
                elected = mount._replace(step=_Next.ELECT, config=config, term=term)
                yield f"wins term {term}", _with(world._replace(elections=world.elections - 1), elected), None

    def _read(self, world: _World, mount: _Mount) -> tuple[str, _World, str | None]:
        rules, config, seen = self._rules, mount.config, mount.seen
        while len(seen) < len(config.hosts) and config.hosts[len(seen)] is None:
            seen += (_EMPTY,)
        if (slot := len(seen)) < len(config.hosts):
            return f"reads block {slot}", _with(world, mount._replace(seen=(*seen, world.blocks[slot]))), None
        blocks = _decoded(config, seen)
        previous = previous_leaders(blocks, mount.rid, mount.term)
        if (
            (rules.check_version_before_fencing and previous and world.config != config)
            or (rules.yield_to_later_leader and later_leader(blocks, mount.term) is not None)
            or (rules.yield_to_rival and rival(blocks, mount.slot, mount.term) is not None)
        ):
            return "finds other slots, a later leader or a rival", _with(world, _stopping(mount)), None
        leaders = [leader for leader in previous if leader.rid not in mount.fenced]
        mount = mount._replace(seen=(), victims=tuple((leader.slot, leader.rid) for leader in leaders))
        is_rival = any(leader.term == mount.term for leader in leaders)
        following = _with(world, mount, _Next.FENCE_REQUEST if leaders else _Next.CHECK)
        return "reads the super block", following, "C9: a leader of the same term is fenced" if is_rival else None

    def _fence(self, world: _World, mount: _Mount) -> tuple[str, _World, str | None]:
        (slot, rid), victims = mount.victims[0], mount.victims[1:]
        violation = "C5: a leader that has missed a change has another one fenced" if mount.is_outdated else None
        if mount.config.hosts[slot] != rid >> 8:
            violation = "C4: a fence request has the address of another host"
        world = world._replace(mounts=frozenset(other for other in world.mounts if other.rid != rid))
        mount = mount._replace(victims=victims, fenced=mount.fenced | {rid})
        return f"fences {rid:03x}", _with(world, mount, _Next.FENCE_REQUEST if victims else _Next.READ), violation

    def _serving(self, world: _World, mount: _Mount) -> _Steps:
        yield "stops", _with(world, _stopping(mount)), None
        if mount.step is _Next.FENCE:
            fenced = _wrote(world, mount, Event.FENCE)
            yield "writes FENCE", _with(fenced, mount._replace(block=fenced.blocks[mount.slot]), _Next.SERVE), None
        live = frozenset(other.rid for other in world.mounts)
        if mount.emptied:
            slot = mount.emptied[0]
            is_used = world.blocks[slot][Event.BEGIN][0] in live
            emptied = world._replace(blocks=with_item(world.blocks, slot, _EMPTY))
            following = _with(emptied, mount._replace(emptied=mount.emptied[1:]))
            yield f"empties block {slot}", following, "C7: a block in use is emptied" if is_used else None
        elif (config := mount.commit) is not None:
            before, after = (greatest_fence(_decoded(each, world.blocks)) for each in (world.config, config))
            violation = "C3: the greatest FENCE falls" if after < before else None
            if config.version != world.config.version + 1:
                violation = "C1: the version does not grow by one"
            following = _with(world._replace(config=config), mount._replace(config=config, commit=None))
            yield f"commits the hosts {config.hosts}", following, violation
        elif mount.config.version <= self._bounds.changes:
            for config, added, dead in self._commits(mount, world.blocks, live, world.confirmed):
                confirmed = world._replace(confirmed=world.confirmed.union(dead))
                following = _with(confirmed, mount._replace(emptied=added, commit=config))
                yield "decides on a change", following, "C8: a live mount is confirmed" if live & set(dead) else None

    def _possible_commits(
        self, leader: _Mount, blocks: tuple[_Block, ...], live: frozenset[int], confirmed: frozenset[int]
    ) -> set[tuple[_Config, tuple[int, ...], tuple[int, ...]]]:
        """Return the commits for all requests: each slot may be unused, stay, or get a host that is new."""
        old, mounted = leader.config, live | {leader.rid}
        decoded = {slot: _block(slot, block) for slot, block in enumerate(blocks)}
        situation = Situation(_config(old), leader.slot, leader.term, decoded, mounted, (), confirmed | leader.fenced)
        commits = set()
        for hosts in product(*({None, host, old.version} for host in old.hosts)):
            step = self._decide(
                situation, 0, MembersRequest(MembersAction.SLOTS, _config(old._replace(hosts=hosts)), True)
            )
            if isinstance(step, Commit):
                kept = tuple(host if slot in step.config.slots else None for slot, host in enumerate(hosts))
                commits.add((_Config(step.config.version, kept), step.added, step.dead))
        return commits


def _with(world: _World, mount: _Mount, step: _Next | None = None) -> _World:
    return world._replace(mounts=world.mounts | {mount if step is None else mount._replace(step=step)})


def _stopping(mount: _Mount) -> _Mount:
    return _Mount(mount.rid, _Next.STOP, mount.block, term=mount.term)


def _wrote(world: _World, mount: _Mount, event: Event) -> _World:
    block = _recorded(mount.block, event, mount.rid, mount.term)
    return world._replace(blocks=with_item(world.blocks, mount.slot, block))


def _recorded(block: _Block, event: Event, rid: int, term: int) -> _Block:
    return with_item(block, event, (rid, term))


def _config(config: _Config) -> QuorumConfig:
    hosts = ((slot, host) for slot, host in enumerate(config.hosts) if host is not None)
    return QuorumConfig(config.version, {slot: address_of(slot, host) for slot, host in hosts})


def _decoded(config: _Config, blocks: tuple[_Block, ...]) -> dict[int, QuorumBlock]:
    return {slot: _block(slot, blocks[slot]) for slot in config.slots}


@cache
def _block(slot: int, block: _Block) -> QuorumBlock:
    """Decode a block; its write numbers only show whether the mount that has recorded BEGIN has recorded END."""
    owner = block[Event.BEGIN][0]
    numbers = {Event.BEGIN: 1, Event.END: 2 * (block[Event.END][0] == owner)}
    events = {event: EventRecord(numbers.get(event, 1), *block[event]) for event in Event if block[event][0]}
    return QuorumBlock(0, slot, 2, events, mark=Mark(owner, MemberFeature.HAND_OVER | MemberFeature.CHANGES))
