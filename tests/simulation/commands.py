"""The commands that transcripts use to control and inspect a simulated cluster."""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from scoutfs.format.message import Message, MessageType
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.status import Role
from tests.mutants.in_process import named_rules, without
from tests.simulation.cluster import SimulatedCluster, links_between
from tests.simulation.config import STRICT_SERVER_RULES, ClusterConfig
from tests.simulation.console import CommandError, Console
from tests.simulation.disk import DiskPath, address_of
from tests.simulation.invariants import Violation
from tests.simulation.member import SimulatedMember
from tests.simulation.world import Fencing

_FILLERS = frozenset({"slot", "slots", "and"})
_DURATION = re.compile(r"(\d+(?:\.\d+)?)(ms|s)")
_CONDITION_LIMIT = 600.0
_MEMBERS_MAX = 15


def perform(console: Console, line: str) -> None:
    """Run one transcript command.  Raises CommandError, or Violation if an invariant fails with all rules enabled."""
    name, *rest = line.split()
    words = [word for word in rest if word not in _FILLERS]
    command = _COMMANDS.get(name)
    if command is None:
        raise CommandError(f"there is no command '{name}', only: {', '.join(sorted(_COMMANDS))}")
    if console.ended:
        raise CommandError("no command may follow a violated invariant")
    if name != "cluster" and not console.has_cluster:
        raise CommandError("the first command must be: cluster")
    try:
        with without(*named_rules().keys() & console.without):
            command.function(console, words)
    except (ValueError, IndexError, KeyError) as error:
        raise CommandError(f"cannot understand '{line}', usage: {name} {command.usage}") from error
    except Violation as violation:
        console.violated(violation)


# -- arguments -------------------------------------------------------------------------------------------------------


def _duration(word: str) -> float:
    match = _DURATION.fullmatch(word)
    if match is None:
        raise ValueError(word)
    return float(match[1]) * (0.001 if match[2] == "ms" else 1.0)


def _for(words: list[str]) -> tuple[list[str], float | None]:
    """Split off a trailing duration such as `for 3s`.  Return the remaining words, and the seconds or None."""
    if len(words) >= 2 and words[-2] == "for":
        return words[:-2], _duration(words[-1])
    return words, None


def _link(words: Sequence[str], console: Console) -> list[tuple[int, int]]:
    """Parse `0 -> 1`, `0 <-> 1` or `all` into a list of (source, destination) links."""
    if list(words) == ["all"]:
        return links_between(console.cluster.slots, console.cluster.slots)
    left, arrow, right = words
    (source,) = console.slots([left])
    (destination,) = console.slots([right])
    if arrow == "<->":
        return [(source, destination), (destination, source)]
    if arrow != "->":
        raise ValueError(arrow)
    return [(source, destination)]


# -- the cluster and its time ----------------------------------------------------------------------------------------


def _cluster(console: Console, words: list[str]) -> None:
    given = dict(word.split("=", 1) for word in words)
    members = int(given.pop("members"))
    if not 1 <= members <= _MEMBERS_MAX:
        raise CommandError(f"{members} members are not between 1 and {_MEMBERS_MAX}")
    originals = [int(slot) for slot in given.pop("originals", "").split(",") if slot]
    removed = tuple(rule for rule in given.pop("without", "").split(",") if rule)
    server_rules = STRICT_SERVER_RULES
    for rule in removed:
        if rule in server_rules._fields:
            server_rules = server_rules._replace(**{rule: False})
        elif rule not in named_rules():
            raise CommandError(f"there is no rule '{rule}'")
    config = ClusterConfig(
        members=members,
        heartbeat_timeout=_duration(given.pop("heartbeat_timeout", "10s")),
        server_rules=server_rules,
        originals=frozenset(originals),
        spares=int(given.pop("spares")) if "spares" in given else None,
    )
    seed = int(given.pop("seed"))
    if given:
        raise CommandError(f"a cluster has no '{next(iter(given))}'")
    console.make(config, seed, removed)


def _run(console: Console, words: list[str]) -> None:
    if words[0] != "until":
        (word,) = words
        console.cluster.run(_duration(word))
        return
    condition, within, limit = words[1], words[2], _duration(words[3])
    if within != "within" or limit > _CONDITION_LIMIT or len(words) > 4:
        raise ValueError(within)
    if not console.cluster.run_until(_CONDITIONS[condition](console.cluster), limit):
        console.output(f"not {condition} within {limit:g} s")


_CONDITIONS: Mapping[str, Callable[[SimulatedCluster], Callable[[], bool]]] = frozendict(
    {
        "served": lambda cluster: lambda: cluster.serving_leader is not None,
        "elected": lambda cluster: lambda: bool(cluster.leaders),
        "unmounted": lambda cluster: lambda: not any(member.leaving for member in cluster.members.values()),
        "done": lambda cluster: lambda: not cluster.changes.running,
    }
)


# -- nodes -----------------------------------------------------------------------------------------------------------


def _mount(console: Console, words: list[str]) -> None:
    for slot in console.slots(words):
        if slot in console.cluster.members:
            raise CommandError(f"slot {slot} is already mounted")
        if slot not in console.cluster.disk.config.slots:
            raise CommandError(f"slot {slot} is not configured")
        console.cluster.start(slot)


def _replace(console: Console, words: list[str]) -> None:
    for member in console.members(words):
        console.cluster.start(member.slot)


def _unmount(console: Console, words: list[str]) -> None:
    for member in console.members(words):
        member.unmount()


def _force_unmount(console: Console, words: list[str]) -> None:
    for member in console.members(words):
        member.force_unmount()


def _crash(console: Console, words: list[str]) -> None:
    actions_to_crash = None
    if words[-1] == "actions":
        after, count = words[-3:-1]
        if after != "after":
            raise ValueError(after)
        words = words[:-3]
        actions_to_crash = int(count)
    for member in console.members(words):
        if actions_to_crash is None:
            member.crash()
        else:
            member.actions_to_crash = actions_to_crash


def _pause(console: Console, words: list[str]) -> None:
    words, seconds = _for(words)
    if seconds is None:
        raise ValueError("a pause needs a duration")
    for member in console.members(words):
        member.pause(seconds)


def _server(console: Console, words: list[str]) -> None:
    *words, verb = words
    if verb != "fails":
        raise ValueError(verb)
    for member in console.members(words):
        member.server.fail()


def _heartbeat_timeout(console: Console, words: list[str]) -> None:
    *words, seconds = words
    for member in console.members(words):
        member.set_heartbeat_timeout(_duration(seconds))


def _member(console: Console, words: list[str]) -> None:
    """Start a membership change: `add 3`, `remove 1 2`, `replace 1`, `lead 1`, `resign 1` or `take-over 1`."""
    cluster = console.cluster
    changes = cluster.changes
    verb, *names = words
    if cluster.config.spares is None:
        raise CommandError("only a cluster with 'spares' can change its members")
    config = cluster.disk.config
    named = console.slots(names)
    if verb == "remove":
        changes.start(changes.change({slot: config.slots[slot] for slot in config.slots if slot not in named}))
    elif verb in ("add", "replace"):
        changes.start(changes.change({**config.slots, **{slot: address_of(slot, config.version) for slot in named}}))
    elif verb == "lead":
        (slot,) = named
        changes.start(changes.lead(slot))
    else:
        for member in console.members(names):
            command = {"resign": changes.resign, "take-over": changes.take_over}[verb]
            changes.start(command(member))


# -- the network -----------------------------------------------------------------------------------------------------


def _cut_links(console: Console, links: list[tuple[int, int]], seconds: float | None) -> None:
    network = console.cluster.network
    network.cut(links)
    console.later(seconds, lambda: network.mend(links))


def _cut(console: Console, words: list[str]) -> None:
    words, seconds = _for(words)
    _cut_links(console, _link(words, console), seconds)


def _isolate(console: Console, words: list[str]) -> None:
    words, seconds = _for(words)
    for slot in console.slots(words):
        _cut_links(console, links_between((slot,), console.cluster.slots), seconds)


def _split(console: Console, words: list[str]) -> None:
    words, seconds = _for(words)
    bar = words.index("|")
    _cut_links(console, links_between(console.slots(words[:bar]), console.slots(words[bar + 1 :])), seconds)


def _network(console: Console, words: list[str]) -> None:
    """Set the network's fault probabilities, as in `loss 0.3 duplication 0.1`.  Any that are omitted become zero."""
    words, seconds = _for(words)
    names = ("loss", "corruption", "duplication", "reordering")
    chances = {name: float(value) for name, value in zip(words[::2], words[1::2], strict=True)}
    if not chances or not set(chances) <= set(names) or not 0.0 <= sum(chances.values()) <= 1.0:
        raise ValueError(words)
    console.cluster.network.set_faults(**chances)
    console.later(seconds, console.cluster.network.set_faults)


def _delay(console: Console, words: list[str]) -> None:
    (word,), seconds = _for(words)
    network = console.cluster.network
    network.set_delay((_duration(word), _duration(word)))
    console.later(seconds, lambda: network.set_delay(console.cluster.config.network_delay))


def _hold(console: Console, words: list[str]) -> None:
    console.cluster.network.hold([] if words == ["nothing"] else _link(words, console))


def _messages(console: Console, words: list[str]) -> None:
    if words:
        raise ValueError(words)
    for source, destination, message in console.cluster.network.waiting:
        console.output(f"{message.type.name} {message.term} of slot {source} to slot {destination}")


def _deliver(console: Console, words: list[str]) -> None:
    for _, destination, message in _take_held(console, words):
        console.cluster.network.arrive(destination, message)
    console.cluster.run(0.0)


def _drop(console: Console, words: list[str]) -> None:
    _take_held(console, words)


def _take_held(console: Console, words: list[str]) -> list[tuple[int, int, Message]]:
    """Remove and return the held datagrams that match `[TYPE] 0 -> 1` or `[TYPE] all`."""
    kind = MessageType[words[0]] if words[0].isupper() else None
    links = _link(words if kind is None else words[1:], console)
    network = console.cluster.network
    taken = [held for held in network.waiting if held[:2] in links and kind in (None, held[2].type)]
    if not taken:
        raise CommandError("no such message is held")
    network.waiting = [held for held in network.waiting if held not in taken]
    return taken


def _forge(console: Console, words: list[str]) -> None:
    """Deliver a forged datagram, such as `HEARTBEAT 9 from 1 to 0`, with the source address of the named sender."""
    kind, term, of, sender, to, *destinations = words
    if (of, to) != ("from", "to"):
        raise ValueError(words)
    message = Message(int(term), MessageType[kind], int(sender))
    for slot in console.slots(destinations):
        console.cluster.network.arrive(slot, message)
    console.cluster.run(0.0)


# -- disks and fence agents ------------------------------------------------------------------------------------------


def _disk(console: Console, words: list[str]) -> None:
    """Inject a disk fault: `1 slow 50`, `1 stalled for 3s`, `1 cannot read 0` or `1 cannot write`."""
    words, seconds = _for(words)
    slot_word, fault, *rest = words
    cluster = console.cluster
    for slot in console.slots([slot_word]):
        path = cluster.paths[slot]
        if fault == "slow":
            (factor,) = rest
            path.slowness = float(factor)
        elif fault == "stalled" and seconds is not None and not rest:
            path.stalled_until = cluster.now + seconds
        elif fault == "cannot" and rest[0] == "read":
            path.unreadable |= frozenset(console.slots(rest[1:]))
        elif fault == "cannot" and rest == ["write"]:
            path.unwritable = True
        else:
            raise ValueError(words)
        console.later(seconds, lambda slot=slot: cluster.paths.update({slot: DiskPath()}))  # type: ignore[misc]


def _fence_agent(console: Console, words: list[str]) -> None:
    *words, state = words
    for slot in console.slots(words):
        console.cluster.fencing[slot] = _FENCING[state]


_FENCING = frozendict({"works": Fencing.WORKS, "fails": Fencing.FAILS, "absent": Fencing.ABSENT})


def _heal(console: Console, words: list[str]) -> None:
    if words:
        raise ValueError(words)
    cluster = console.cluster
    console.healed()
    cluster.network.heal()
    cluster.network.set_delay(cluster.config.network_delay)
    for slot in cluster.slots:
        cluster.paths[slot] = DiskPath()
        cluster.fencing[slot] = Fencing.WORKS


# -- state -----------------------------------------------------------------------------------------------------------


def _status(console: Console, words: list[str]) -> None:
    for slot in console.slots(words or ["all"]):
        console.output(f"slot {slot}: {_member_status(console.cluster.members.get(slot))}")


def _member_status(member: SimulatedMember | None) -> str:
    if member is None:
        return "not mounted"
    election = member.election
    if election is None:
        return "has not started"
    status = election.status
    parts = [f"{status.role.name.lower()} of term {status.term}"]
    if election.finished:
        parts = [f"failed in term {status.term}"]
    elif status.role is Role.FOLLOWER:
        parts.append("has not voted" if status.vote_for < 0 else f"voted for {status.vote_for}")
    else:
        votes = [str(slot) for slot in member.cluster.slots if status.votes >> slot & 1]
        parts.append(f"has votes of {', '.join(votes)}")
    if member.server.status is not ServerStatus.DOWN:
        parts.append(f"server of term {member.server.term} is {member.server.status.name}")
    return "; ".join(parts)


def _blocks(console: Console, words: list[str]) -> None:
    for slot in console.slots(words or ["all"]):
        block = console.cluster.disk.blocks[slot]
        events = sorted(block.events.items(), key=lambda item: item[1].write_nr)
        texts = [f"{record.write_nr}: {event.name} {record.term} by {record.rid:x}" for event, record in events]
        console.output(f"block of slot {slot}: {'; '.join(texts) or 'empty'}")


class _Command(NamedTuple):
    function: Callable[[Console, list[str]], None]
    usage: str


_COMMANDS: Mapping[str, _Command] = frozendict(
    {
        "cluster": _Command(
            _cluster, "members=N seed=N [spares=N] [heartbeat_timeout=10s] [originals=SLOT,...] [without=RULE,...]"
        ),
        "run": _Command(_run, "DURATION | until served|elected|unmounted|done within DURATION"),
        "mount": _Command(_mount, "SLOTS"),
        "replace": _Command(_replace, "SLOTS"),
        "unmount": _Command(_unmount, "SLOTS"),
        "force-unmount": _Command(_force_unmount, "SLOTS"),
        "crash": _Command(_crash, "SLOTS [after N actions]"),
        "pause": _Command(_pause, "SLOTS for DURATION"),
        "server": _Command(_server, "SLOTS fails"),
        "heartbeat_timeout": _Command(_heartbeat_timeout, "SLOTS DURATION"),
        "member": _Command(_member, "add|remove|replace|lead|resign|take-over SLOTS"),
        "cut": _Command(_cut, "SLOT ->|<-> SLOT [for DURATION]"),
        "isolate": _Command(_isolate, "SLOTS [for DURATION]"),
        "split": _Command(_split, "SLOTS | SLOTS [for DURATION]"),
        "network": _Command(_network, "loss|corruption|duplication|reordering CHANCE... [for DURATION]"),
        "delay": _Command(_delay, "DURATION [for DURATION]"),
        "hold": _Command(_hold, "SLOT ->|<-> SLOT | all | nothing"),
        "messages": _Command(_messages, ""),
        "deliver": _Command(_deliver, "[TYPE] SLOT ->|<-> SLOT | [TYPE] all"),
        "drop": _Command(_drop, "[TYPE] SLOT ->|<-> SLOT | [TYPE] all"),
        "forge": _Command(_forge, "TYPE TERM from SLOT to SLOTS"),
        "disk": _Command(_disk, "SLOT slow FACTOR | stalled | cannot read SLOTS | cannot write [for DURATION]"),
        "fence-agent": _Command(_fence_agent, "SLOTS works|fails|absent"),
        "heal": _Command(_heal, ""),
        "status": _Command(_status, "[SLOTS]"),
        "blocks": _Command(_blocks, "[SLOTS]"),
    }
)
