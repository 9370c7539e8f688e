"""The collector for the actions that the parts of the election request while handling one input.  Pure."""

from collections.abc import Iterable

from scoutfs.format.message import Message, MessageType
from scoutfs.quorum.actions import Action, Count, LogLine, ReadBlocks, ReadPurpose, Send


class Outbox:
    """The actions requested for the current input, and the state of any outstanding read of the quorum blocks.

    slot: our quorum slot, which is the sender of all messages
    reading: the purpose of the read in progress, or None
    read_since: the start time of that read, in monotonic seconds
    """

    def __init__(self, slot: int) -> None:
        self._slot = slot
        self._actions: list[Action] = []
        self.reading: ReadPurpose | None = None
        self.read_since = 0.0

    def add(self, *actions: Action) -> None:
        """Queue actions for the caller to perform."""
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
        """Request a read of all quorum blocks, for the purpose `reading`."""
        assert self.reading is None, "only one read may be in progress"
        self.reading = reading
        self.read_since = now
        self._actions.append(ReadBlocks())

    def end_read(self) -> ReadPurpose | None:
        """Mark the read in progress as finished, and return its purpose."""
        reading, self.reading = self.reading, None
        return reading

    def take(self) -> list[Action]:
        """Remove and return the queued actions, in order."""
        actions, self._actions = self._actions, []
        return actions
