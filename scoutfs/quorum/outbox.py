"""Actions that the parts of an election agent request during one input.  Pure."""

from __future__ import annotations

from collections.abc import Iterable

from scoutfs.format.message import Message, MessageType
from scoutfs.quorum.actions import Action, Count, LogLine, ReadBlocks, ReadPurpose, Send


class Outbox:
    """Actions of the current input, and the read of the quorum blocks that has no result yet.

    slot: our quorum slot, the sender of all messages
    reading: purpose of the read in progress, None if there is none
    read_since: start of that read, in monotonic seconds
    """

    def __init__(self, slot: int) -> None:
        self._slot = slot
        self._actions: list[Action] = []
        self.reading: ReadPurpose | None = None
        self.read_since = 0.0

    def add(self, *actions: Action) -> None:
        """Append actions."""
        self._actions += actions

    def send(self, slots: Iterable[int], kind: MessageType, term: int) -> None:
        """Send one message to each of `slots`."""
        message = Message(term, kind, self._slot)
        self._actions += [Send(slot, message) for slot in slots]

    def count(self, counter: str) -> None:
        """Increment a statistics counter."""
        self._actions.append(Count(counter))

    def report(self, level: int, text: str) -> None:
        """Write a line to the log."""
        self._actions.append(LogLine(level, text))

    def read(self, reading: ReadPurpose, now: float) -> None:
        """Read all quorum blocks."""
        self.reading, self.read_since = reading, now
        self._actions.append(ReadBlocks())

    def end_read(self) -> ReadPurpose | None:
        """Note the result of the read in progress, and return its purpose."""
        reading, self.reading = self.reading, None
        return reading

    def take(self) -> list[Action]:
        """Return the actions in their order, and forget them."""
        actions, self._actions = self._actions, []
        return actions
