"""The text output of `scoutfs quorum DEV`, and a formatter for aligned tables. Pure."""

import uuid
from collections.abc import Sequence
from dataclasses import dataclass

from scoutfs.format.quorum import Event
from scoutfs.quorum.leaders import Leader
from scoutfs.quorum.overview import Overview, SlotState, SlotView


@dataclass(frozen=True, slots=True)
class Table:
    """A table of text cells, with an optional title.

    header: the column names; a leading `>` right-aligns the column and is not shown
    styles: the name of each row's style, or "" for none
    """

    title: str
    header: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]
    styles: tuple[str, ...] = ()

    @property
    def columns(self) -> list[tuple[str, bool]]:
        """The columns as (name, right_aligned) pairs."""
        return [(header.removeprefix(">"), header.startswith(">")) for header in self.header]

    def style(self, row: int) -> str:
        """Return the name of a row's style, or "" if it has none."""
        return self.styles[row] if row < len(self.styles) else ""


def plain_lines(table: Table) -> list[str]:
    """Render a table as lines of aligned plain text, including its title and header."""
    columns = table.columns
    cells = [tuple(header for header, _ in columns), *table.rows]
    widths = [max(len(row[index]) for row in cells) for index in range(len(columns))]
    lines = [_aligned(row, widths, columns) for row in cells]
    return [table.title, *lines] if table.title else lines


def _aligned(row: Sequence[str], widths: Sequence[int], columns: Sequence[tuple[str, bool]]) -> str:
    padded = (
        cell.rjust(width) if right else cell.ljust(width)
        for cell, width, (_, right) in zip(row, widths, columns, strict=True)
    )
    return "  ".join(padded).rstrip()


def report(view: Overview, path: str) -> str:
    """Return the complete text of `scoutfs quorum` for the metadata device `path`, ending with a newline."""
    sections = [_volume_lines(view, path)]
    if view.slots:
        sections += [plain_lines(slot_table(view)), plain_lines(event_table(view))]
    sections.append(leader_lines(view))
    if view.problems:
        sections.append(["Problems:", *(f"  {problem}" for problem in view.problems)])
    if view.members:
        sections.append(["This is what the members have recorded.  `scoutfs status` shows the live state."])
    return "\n\n".join("\n".join(lines) for lines in sections) + "\n"


def slot_table(view: Overview) -> Table:
    """Return a table of each slot's address, node and recorded state."""
    rows = tuple(
        (str(slot.slot), str(slot.address), f"{slot.rid:016x}" if slot.rid else "-", slot.text) for slot in view.slots
    )
    styles = tuple(str(slot.state) for slot in view.slots)
    return Table("", (">slot", "address", "node", "recorded"), rows, styles)


def event_table(view: Overview) -> Table:
    """Return a table of the events in each slot's quorum block, showing each one's term and write number."""
    header = (">slot", *(f">{event.name.lower()}" for event in Event))
    rows = tuple((str(slot.slot), *_event_cells(slot)) for slot in view.slots)
    return Table("Terms of the events in each slot's block [write number]:", header, rows)


def leader_lines(view: Overview) -> list[str]:
    """Return summary lines about the server, the members, and any former leaders that still have to be fenced."""
    lines = [f"Server:   {_server(view)}", f"Members:  {_members(view)}"]
    terms = f"the highest is {view.greatest_term}"
    if view.fenced_below > 1:
        terms += f"; leaders of terms below {view.fenced_below} have been fenced"
    lines.append(f"Terms:    {terms}")
    for index, leader in enumerate(view.to_fence):
        label = "To fence:" if index == 0 else " " * 9
        lines.append(f"{label} {_node(leader)}, which led term {leader.term} and did not stop")
    if view.mounts_recorded and view.server is None:
        lines.append("Nodes:    recorded; they are waiting for a leader, or were not unmounted cleanly")
    return lines


def _volume_lines(view: Overview, path: str) -> list[str]:
    config = view.config
    slots = _counted(len(config.slots), "quorum slot")
    votes = "1 vote elects" if config.votes_needed == 1 else f"{config.votes_needed} votes elect"
    return [
        f"ScoutFS volume {view.fsid:016x}, uuid {uuid.UUID(bytes=view.uuid)}, on {path}",
        f"{slots}, configuration version {config.version}; {votes} a leader",
    ]


def _event_cells(slot: SlotView) -> list[str]:
    if slot.block is None:
        return ["?" for _ in Event]
    records = [slot.block.event(event) for event in Event]
    return [f"{record.term} [{record.write_nr}]" if record.write_nr else "-" for record in records]


def _server(view: Overview) -> str:
    server = view.server
    if server is None:
        return "none recorded" + (" in the slots that can be read" if view.unreadable else "")
    return f"{_node(server)} at {view.config.slots[server.slot]}, elected in term {server.term}"


def _members(view: Overview) -> str:
    members = view.members
    needed = view.config.votes_needed
    unreadable = [slot.slot for slot in view.slots if slot.state is SlotState.UNREADABLE]
    text = _slots(members) if members else "none recorded"
    if unreadable:
        text = f"{text}; unknown for {_slots(unreadable)}"
    possible = len(members) + len(unreadable)
    return f"{text}: fewer than the {needed} needed to elect a leader" if 0 < possible < needed else text


def _slots(slots: Sequence[int]) -> str:
    return f"slot{'s' if len(slots) > 1 else ''} {', '.join(map(str, slots))}"


def _node(leader: Leader) -> str:
    return f"node {leader.rid:016x} of slot {leader.slot}"


def _counted(count: int, noun: str) -> str:
    return f"{count or 'no'} {noun}{'' if count == 1 else 's'}"
