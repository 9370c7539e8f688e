"""Formatting of a run's timeline as text."""

from typing import NamedTuple


class Line(NamedTuple):
    """One event in the timeline: its virtual time in seconds, slot (-1 for none), kind and description."""

    time: float
    slot: int
    kind: str
    text: str


def format_line(line: Line) -> str:
    """Format an event as one line of text, without a newline."""
    source = "" if line.slot < 0 else f"slot {line.slot}"
    mark = "*" if line.kind == "fault" else " "
    return f"{line.time:12.6f} s {mark} {source:<8}{line.text}"
