"""Possible contents of the devices of a volume after a power cut at any point of a log of writes."""

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.memory import PAGE, Image, MemoryIO

SECTOR = 512
ZEROS = bytes(PAGE)

Pages = dict[tuple[str, int], bytes]
"""Pages of 4 KiB by device and number."""


class Write(NamedTuple):
    """Write; with `durable` it is on stable storage when it returns."""

    device: str
    offset: int
    data: bytes
    durable: bool


class Flush(NamedTuple):
    """Flush: all earlier completed writes to the device are on stable storage."""

    device: str


class LoggingIO(MemoryIO):
    """Devices in memory, with a `log` of their writes and flushes."""

    def __init__(self, images: dict[str, Image]) -> None:
        super().__init__(images)
        self.log: list[Write | Flush] = []

    def pwrite(self, fd, buffer, offset, *, durable=False):
        self.log.append(Write(self._opened[fd], offset, bytes(buffer), durable))
        return super().pwrite(fd, buffer, offset, durable=durable)

    def flush(self, fd):
        self.log.append(Flush(self._opened[fd]))


class TrackedImage(Image):
    """Image that records the pages that were read before they were written."""

    def __init__(self, size: int, pages: dict[int, bytes] | None = None) -> None:
        super().__init__(size, pages)
        self.read_pages: set[int] = set()
        self.written_pages: set[int] = set()

    def read(self, offset: int, length: int) -> bytes:
        """Return up to `length` bytes, fewer at the end."""
        self.read_pages.update(set(range(offset // PAGE, -(-(offset + length) // PAGE))) - self.written_pages)
        return super().read(offset, length)

    def write(self, offset: int, data: bytes) -> None:
        """Store whole pages."""
        assert offset % PAGE == len(data) % PAGE == 0
        first = offset // PAGE
        for number in range(len(data) // PAGE):
            self.pages[first + number] = data[number * PAGE : (number + 1) * PAGE]
            self.written_pages.add(first + number)


@dataclass
class Cut:
    """Devices after a power cut: `stable` pages, overlaid with the surviving unflushed pages `lost`.

    `place` is the number of log entries that had begun; all but the last one had returned.
    """

    place: int
    kind: str
    images: dict[str, Image]
    overlay: Pages = field(default_factory=dict)

    def page(self, device: str, number: int) -> bytes:
        """Return the contents of a page."""
        found = self.overlay.get((device, number))
        return self.images[device].pages.get(number, ZEROS) if found is None else found

    def built(self) -> dict[str, Image]:
        """Return independent images that record reads."""
        built: dict[str, Image] = {name: TrackedImage(i.size, i.pages) for name, i in self.images.items()}
        for (device, number), data in self.overlay.items():
            built[device].pages[number] = data
        return built


def cuts(base: dict[str, Image], log: Sequence[Write | Flush], seed: int, random_cuts: int) -> Iterator[Cut]:
    """Yield possible contents of the devices after a cut at each place of a log; each is valid until the next is taken.

    Of the unflushed writes there survive: none; all; and `random_cuts` times a random selection in any order, whole or
    torn between pages of 4 KiB or sectors of 512 bytes.
    """
    rng = random.Random(seed)
    stable = {name: image.copy() for name, image in base.items()}
    pending: list[Write] = []
    for place, entry in enumerate(log, 1):
        if isinstance(entry, Flush):
            yield Cut(place - 1, "nothing", stable)
            for write in pending:
                if write.device == entry.device:
                    stable[write.device].write(write.offset, write.data)
            pending = [write for write in pending if write.device != entry.device]
            continue
        pending.append(entry)
        yield Cut(place, "everything", stable, _overlay(stable, pending))
        for _ in range(random_cuts):
            yield Cut(place, "random", stable, _some(stable, pending, rng))
        if entry.durable:
            stable[entry.device].write(entry.offset, entry.data)
            pending = [part for write in pending[:-1] for part in _not_replaced(write, entry)]
    yield Cut(len(log), "nothing", stable)
    yield Cut(len(log), "everything", stable, _overlay(stable, pending))


def _not_replaced(write: Write, later: Write) -> list[Write]:
    """Return the parts of an unflushed write that remain in the cache after a later durable write."""
    start = later.offset - write.offset
    end = start + len(later.data)
    if write.device != later.device or end <= 0 or start >= len(write.data):
        return [write]
    before = write._replace(data=write.data[: max(start, 0)])
    after = write._replace(offset=write.offset + end, data=write.data[end:])
    return [part for part in (before, after) if part.data]


def _overlay(stable: dict[str, Image], writes: Sequence[Write]) -> Pages:
    overlay: Pages = {}
    for write in writes:
        first = write.offset // PAGE
        for number in range(len(write.data) // PAGE):
            overlay[write.device, first + number] = write.data[number * PAGE : (number + 1) * PAGE]
    return overlay


def _some(stable: dict[str, Image], pending: Sequence[Write], rng: random.Random) -> Pages:
    overlay: Pages = {}
    for write in rng.sample(pending, rng.randint(0, len(pending))):
        first, count = write.offset // PAGE, len(write.data) // PAGE
        torn = rng.random() < 0.5
        for number in rng.sample(range(count), rng.randint(0, count)) if torn else range(count):
            data = write.data[number * PAGE : (number + 1) * PAGE]
            key = write.device, first + number
            if torn and rng.random() < (0.8 if write.durable or count == 1 else 0.2):
                old = overlay.get(key)
                data = _torn(stable[write.device].pages.get(key[1], ZEROS) if old is None else old, data, rng)
            overlay[key] = data
    return overlay


def _torn(old: bytes, new: bytes, rng: random.Random) -> bytes:
    """Return a page with a random selection of new sectors."""
    return b"".join((new if rng.random() < 0.5 else old)[start : start + SECTOR] for start in range(0, PAGE, SECTOR))
