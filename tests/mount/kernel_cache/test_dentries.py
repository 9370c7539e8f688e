"""The record of dentries, against a model of a volume and of the kernel's cache."""

import itertools
import math
import random

from scoutfs.files.namespace.rename import Names
from scoutfs.format.superblock import ROOT_INO
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.kernel_cache.dentries import CachedDentries

DIRECTORIES = (ROOT_INO, LOCK_GROUP, 2 * LOCK_GROUP)
PLACES = list(itertools.product(DIRECTORIES, (b"a", b"b")))
GROUPS = 5


class Model:
    """One node, whose locks another node takes away.  `volume` and `kernel` map places to inode numbers."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.serials = itertools.count(2)
        self.generations = [0] * GROUPS
        self.volume = dict.fromkeys(PLACES, 0)
        self.kernel: dict[tuple[int, bytes], int] = {}
        self.dentries = CachedDentries(lambda ino: self.generations[ino // LOCK_GROUP], self.kernel.values())

    def take(self, *inos: int) -> None:
        for ino in filter(None, inos):
            self.generations[ino // LOCK_GROUP] = self.generations[ino // LOCK_GROUP] or next(self.serials)

    def lose(self, *inos: int) -> None:
        for ino in filter(None, inos):
            self.generations[ino // LOCK_GROUP] = 0
            if record := self.dentries.directories.get(ino - ino % LOCK_GROUP or ROOT_INO):
                record.revoked()

    def look_up(self, place) -> None:
        self.take(place[0], self.volume[place])
        self.kernel[place] = self.volume[place]
        self.dentries.add(*place, self.volume[place], math.inf)

    def list_partly(self, place) -> None:
        """Record a dentry that the kernel does not get, or not yet."""
        self.take(place[0], self.volume[place])
        self.dentries.add(*place, self.volume[place], math.inf)

    def change_elsewhere(self, place) -> None:
        new = self.random.choice((0, self.random.randrange(GROUPS) * LOCK_GROUP + next(self.serials)))
        self.lose(place[0], self.volume[place], new)
        self.volume[place] = new

    def exchange(self, place) -> None:
        """Swap two names.  The kernel may have looked them up before another node changed them."""
        other = self.random.choice([each for each in PLACES if each != place])
        self.take(place[0], other[0], self.volume[place], self.volume[other])
        self.volume[place], self.volume[other] = self.volume[other], self.volume[place]
        moved = {new: self.kernel.pop(old) for old, new in ((place, other), (other, place)) if old in self.kernel}
        self.kernel.update(moved)
        self.dentries.move([Names(*place, *other), Names(*other, *place)])

    def expire(self, place) -> None:
        if record := self.dentries.directories.get(place[0]):
            self.dentries.sweep(record, 0.0)
            for name in record.suspects:
                self.kernel.pop((place[0], name), None)
            record.suspects_expired()

    def check(self, place) -> None:
        if self.kernel.get(place, self.volume[place]) != self.volume[place]:
            assert self.dentries.is_unsafe(place[0])
            assert self.dentries.directories[place[0]].suspects[place[1]] != self.volume[place]


def test_every_wrong_dentry_is_a_suspect() -> None:
    for seed in range(200):
        model = Model(seed)
        steps = model.look_up, model.change_elsewhere, model.exchange, model.list_partly, model.expire, model.check
        for _ in range(200):
            model.random.choice(steps)(model.random.choice(PLACES))


def test_a_dentry_is_no_suspect_while_the_lock_of_its_inode_stays() -> None:
    model = Model(0)
    model.volume[LOCK_GROUP, b"a"] = 3 * LOCK_GROUP
    model.look_up((LOCK_GROUP, b"a"))
    model.lose(LOCK_GROUP)
    assert not model.dentries.is_unsafe(LOCK_GROUP)
    model.lose(3 * LOCK_GROUP)
    assert model.dentries.is_unsafe(LOCK_GROUP)


def test_a_sweep_forgets_dentries_that_are_evicted_or_have_timed_out() -> None:
    dentries = CachedDentries(lambda ino: 1, {5})
    for name, ino in ((b"absent", 0), (b"cached", 5), (b"evicted", 6)):
        dentries.add(ROOT_INO, name, ino, 3.0)
    record = dentries.directories[ROOT_INO]
    dentries.sweep(record, 2.9)
    assert set(record.trusted) == {b"absent", b"cached"}
    dentries.sweep(record, 3.0)
    assert dentries.count() == 0
