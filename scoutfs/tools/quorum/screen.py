"""Screens of tables and lines of text, and the layout of that of `scoutfs quorum watch`. Pure."""

from dataclasses import dataclass, replace
from datetime import datetime

from scoutfs.format.message import MessageType
from scoutfs.quorum.status import Exchange
from scoutfs.tools.quorum.live import LiveCluster, LiveNode, heard_from, type_name
from scoutfs.tools.quorum.report import Table, leader_lines, plain_lines

_NONE = "-"
_NANOSECONDS = 1_000_000_000


@dataclass(frozen=True, slots=True)
class Screen:
    """A title, and sections that are each a table or a list of lines.  `screen_of` builds one."""

    title: str
    parts: list[Table | list[str]]

    def text(self) -> str:
        """Return the screen as plain text, with an empty line after each part."""
        found = [[self.title], *(plain_lines(part) if isinstance(part, Table) else part for part in self.parts)]
        return "".join("\n".join(part) + "\n\n" for part in found)


def screen_of(title: str, *parts: Table | list[str]) -> Screen:
    """Return a screen with those parts that are not empty, and without control characters."""
    shown = [
        _printable_table(part) if isinstance(part, Table) else [_printable(line) for line in part]
        for part in parts
        if (part.rows if isinstance(part, Table) else part)
    ]
    return Screen(_printable(title), shown)


def title_of(subject: str, time: int) -> str:
    """Return the title of a screen that shows `subject` at a time in nanoseconds since the epoch."""
    return f"{subject} at {datetime.fromtimestamp(time // _NANOSECONDS).astimezone().isoformat(sep=' ')}"


def screen(snapshot: LiveCluster) -> Screen:
    """Return the screen of a snapshot.

    The most urgent come first, because a small terminal cuts off the rest.  Rows are styled by role or state.
    """
    return screen_of(
        title_of(f"ScoutFS quorum of {snapshot.target}", snapshot.time),
        [f"Problem:  {problem}" for problem in _problems(snapshot)],
        _fence_table(snapshot),
        _slot_table(snapshot),
        _leader_lines(snapshot),
        _delay_table(snapshot),
        _mount_table(snapshot),
        _recorded_table(snapshot),
        _message_table(snapshot),
    )


def _problems(snapshot: LiveCluster) -> list[str]:
    waiting = [
        f"{mount.path}: {note}" for mount in snapshot.mounts for note in mount.notes if note.startswith("waiting")
    ]
    return [*snapshot.problems, *(snapshot.volume.problems if snapshot.volume else ()), *waiting]


def _leader_lines(snapshot: LiveCluster) -> list[str]:
    """Return summary lines about the leader as recorded on the device, or a hint if there is no quorum to show."""
    if snapshot.volume:
        return leader_lines(snapshot.volume)
    if snapshot.mounts and all(mount.slot < 0 for mount in snapshot.mounts):
        return ["This node is not a quorum member: watch the metadata device, or the mount of a member"]
    return []


def _slot_table(snapshot: LiveCluster) -> Table:
    volume = snapshot.volume
    members = {mount.slot: mount for mount in snapshot.mounts if mount.slot >= 0}
    recorded = {view.slot: view for view in volume.slots} if volume else {}
    slots = set(members) | set(recorded)
    for mount in members.values():
        if mount.status:
            slots |= set(mount.status.last_send) | set(mount.status.last_recv)
    header: tuple[str, ...] = (">slot", "node", "role", ">term", ">vote", "votes", ">timeout")
    if volume:
        header = (">slot", "address", *header[1:])
    rows: list[tuple[str, ...]] = []
    styles = []
    for slot in sorted(slots):
        member = members.get(slot)
        view = recorded.get(slot)
        cells = _member_cells(member) if member else _peer_cells(heard_from(slot, snapshot.mounts))
        if member:
            rid = f"{member.rid:016x}"
        elif view and view.rid:
            rid = f"{view.rid:016x}"
        else:
            rid = _NONE
        address: tuple[str, ...] = ()
        if volume:
            address = (str(view.address) if view else _NONE,)
        rows.append((str(slot), *address, rid, *cells))
        styles.append(cells[0])
    return Table("", header, tuple(rows), tuple(styles))


def _member_cells(mount: LiveNode) -> tuple[str, str, str, str, str]:
    """Return the table cells (role, term, vote, votes, timeout) for a member on this host."""
    status = mount.status
    if status is None:
        return "starting", _NONE, _NONE, _NONE, _NONE
    votes = ",".join(str(slot) for slot in range(64) if status.votes >> slot & 1)
    voted = _NONE if status.vote_for < 0 else str(status.vote_for)
    return status.role.name.lower(), str(status.term), voted, votes or _NONE, _seconds(status.timeout)


def _peer_cells(heard: Exchange | None) -> tuple[str, str, str, str, str]:
    """Return the table cells (role, term, vote, votes, timeout) for a remote member, inferred from its last message."""
    if heard is None:
        return _NONE, _NONE, _NONE, _NONE, _NONE
    role = "leader" if heard.type == MessageType.HEARTBEAT else f"sent {type_name(heard.type)}"
    return f"{role} {_seconds(-heard.time)} ago", str(heard.term), _NONE, _NONE, _NONE


def _recorded_table(snapshot: LiveCluster) -> Table:
    slots = snapshot.volume.slots if snapshot.volume else ()
    rows = tuple((str(view.slot), view.text) for view in slots)
    return Table("Recorded on the device", (">slot", "state"), rows, tuple(str(view.state) for view in slots))


def _message_table(snapshot: LiveCluster) -> Table:
    rows = []
    for mount in snapshot.mounts:
        status = mount.status
        if status is None:
            continue
        for peer in sorted(set(status.last_send) | set(status.last_recv)):
            sent = status.last_send.get(peer)
            received = status.last_recv.get(peer)
            rows.append((str(status.slot), str(peer), *_message_cells(sent), *_message_cells(received)))
    header = (">slot", ">peer", "last sent", ">term", ">ago", "last received", ">term", ">ago")
    return Table("Messages", header, tuple(rows))


def _message_cells(exchange: Exchange | None) -> tuple[str, str, str]:
    if exchange is None:
        return _NONE, _NONE, _NONE
    return type_name(exchange.type), str(exchange.term), _seconds(-exchange.time)


def _delay_table(snapshot: LiveCluster) -> Table:
    rows = [
        (str(mount.status.slot), f"{late} s", str(delay.occurrences), _seconds(-delay.time))
        for mount in snapshot.mounts
        if mount.status
        for late, delay in sorted(mount.status.delays.items())
    ]
    header = (">slot", ">late by", ">times", ">last ago")
    return Table("Late heartbeats", header, tuple(rows), ("late",) * len(rows))


def _fence_table(snapshot: LiveCluster) -> Table:
    rows = tuple(
        (_slot_text(mount), f"{fence.rid:016x}", fence.address, fence.reason, f"{fence.elapsed} s", fence.state)
        for mount in snapshot.mounts
        for fence in mount.fences
    )
    header = (">slot", "node to fence", "address", "reason", ">for", "state")
    return Table("Fence requests", header, rows, tuple(row[-1] for row in rows))


def _mount_table(snapshot: LiveCluster) -> Table:
    rows = tuple(
        (_slot_text(mount), f"{mount.rid:016x}", mount.path, "; ".join(mount.notes) or _NONE)
        for mount in snapshot.mounts
    )
    return Table("Nodes on this host", (">slot", "node", "at", "client"), rows)


def _slot_text(mount: LiveNode) -> str:
    return _NONE if mount.slot < 0 else str(mount.slot)


def _seconds(seconds: float) -> str:
    return f"{seconds:.1f} s"


def _printable_table(table: Table) -> Table:
    return replace(table, rows=tuple(tuple(_printable(cell) for cell in row) for row in table.rows))


def _printable(text: str) -> str:
    """Replace control characters, so that text from a mount, a device or a path cannot control the terminal."""
    return "".join(character if character.isprintable() else "?" for character in text)
