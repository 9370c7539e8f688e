"""A simulated network that can lose, delay, duplicate, reorder and corrupt datagrams, and cut links one way."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random

from scoutfs.format.message import Message
from scoutfs.format.quorum import SlotAddress
from tests.simulation.schedule import Schedule

Deliver = Callable[[int, Message | None], None]
"""Callback `deliver(destination, message)` for each arriving datagram.  The message is None if its checksum is bad."""

REORDERING_DELAY = 0.05
"""Maximum delay in seconds of a reordered datagram."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Datagram(Message):
    """A message with source and destination addresses, used in clusters whose slots can change."""

    source: SlotAddress
    destination: SlotAddress


class Network:
    """The simulated network that connects the quorum slots.

    delay: range of one-way latencies in seconds
    """

    __slots__ = (
        "_blocked",
        "_corruption",
        "_delay",
        "_delay_span",
        "_deliver",
        "_duplication",
        "_faulty",
        "_held",
        "_loss",
        "_random",
        "_reordering",
        "_schedule",
        "waiting",
    )

    def __init__(self, schedule: Schedule, random: Random, deliver: Deliver, delay: tuple[float, float]) -> None:
        self._schedule = schedule
        self._random = random.random
        self._deliver = deliver
        self._blocked: dict[tuple[int, int], int] = {}
        self._held: frozenset[tuple[int, int]] = frozenset()
        self.waiting: list[tuple[int, int, Message]] = []
        self.set_delay(delay)
        self.set_faults()

    def set_delay(self, delay: tuple[float, float]) -> None:
        """Set the range of one-way latencies, in seconds."""
        self._delay = delay[0]
        self._delay_span = delay[1] - delay[0]

    def set_faults(
        self, *, loss: float = 0.0, corruption: float = 0.0, duplication: float = 0.0, reordering: float = 0.0
    ) -> None:
        """Set the probabilities that a datagram is lost, corrupted, duplicated, or overtaken by later ones."""
        self._loss = loss
        self._corruption = loss + corruption
        self._duplication = self._corruption + duplication
        self._reordering = self._duplication + reordering
        self._faulty = self._reordering > 0.0

    def cut(self, links: Iterable[tuple[int, int]]) -> None:
        """Block each (source, destination) link.  Cuts nest: a link stays down until all of its cuts are mended."""
        for link in links:
            self._blocked[link] = self._blocked.get(link, 0) + 1

    def mend(self, links: Iterable[tuple[int, int]]) -> None:
        """Undo one `cut` of each link.  Links that are not cut are ignored."""
        for link in links:
            cuts = self._blocked.pop(link, 0) - 1
            if cuts > 0:
                self._blocked[link] = cuts

    def connects(self, one: int, other: int) -> bool:
        """Return True if datagrams can pass between two slots in both directions."""
        return (one, other) not in self._blocked and (other, one) not in self._blocked

    def hold(self, links: Iterable[tuple[int, int]]) -> None:
        """Hold back datagrams on these (source, destination) links, replacing any previous set of held links.

        They are kept in `waiting` as (source, destination, message), until the caller removes them and calls `arrive`.
        """
        self._held = frozenset(links)

    def arrive(self, destination: int, message: Message) -> None:
        """Deliver a datagram now, regardless of faults."""
        self._schedule.at(self._schedule.now, self._deliver, destination, message)

    def heal(self) -> None:
        """Mend every cut, and set all probabilities to zero."""
        self._blocked.clear()
        self.set_faults()

    def connected(self, source: int, destination: int) -> bool:
        """Return True if datagrams can pass from `source` to `destination`."""
        return (source, destination) not in self._blocked

    def send(self, source: int, destination: int, message: Message) -> None:
        """Send a datagram, subject to the current cuts, delays and faults."""
        if self._blocked and (source, destination) in self._blocked:
            return
        if self._held and (source, destination) in self._held:
            self.waiting.append((source, destination, message))
            return
        schedule = self._schedule
        random = self._random
        arrival = schedule.now + self._delay + self._delay_span * random()
        if self._faulty:
            draw = random()
            if draw < self._loss:
                return
            if draw < self._corruption:
                schedule.at(arrival, self._deliver, destination, None)
                return
            if draw < self._duplication:
                schedule.at(arrival + REORDERING_DELAY * random(), self._deliver, destination, message)
            elif draw < self._reordering:
                arrival += REORDERING_DELAY * random()
        schedule.at(arrival, self._deliver, destination, message)
