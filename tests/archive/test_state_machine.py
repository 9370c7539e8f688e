"""Random histories of an archived volume, which `ArchiveModel` judges.

1. Every file reads as it last did, or fails because its copy was damaged.  A restore returns no wrong bytes silently.
2. A copy is given up only because a user has changed or deleted the file, and `keep-deleted` has passed since.
3. Contents come back only with an owner and a mode that they have had.

Each kind of fault runs alone, so that the search goes deep, and then all run together.
"""

import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

import pytest
from hypothesis import HealthCheck, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from scoutfs.archive import administration
from tests.archive.memory_host import MemoryHost, block_ranges
from tests.archive.model import DAY, SHAPES, ArchiveModel, Interruption
from tests.budget import SEED, examples, soak

FAULTS = "rot", "repair", "throttle", "list", "attributes", "volume", "pack", "catalog", "target clock", "host clock"
FAULTS += "shared clock", "mislaid", "backup", "twin", "none"

paths = st.sampled_from(["a", "b", "c", "d/a", "d/b", "d/e/a"])
picks = st.integers(0, 5)
"""Choice among the files that exist, so that no step is wasted."""
shapes = st.sampled_from(SHAPES)
stages = st.sampled_from(["released", "partial", "copied", "new"])
events = st.sampled_from(["power", "kill", "write", "delete", "collect", "read"])
interruptions = st.none() | st.tuples(st.integers(0, 40), events, picks)
errors = st.sampled_from([-365 * DAY, 365 * DAY, -40 * DAY, 40 * DAY])
jobs = st.sampled_from(["verify", "release", "recall", "copy", "serve", "catalog", "collect", "fill"])


class Choice(NamedTuple):
    """Details of a fault."""

    fault: int
    variant: int
    file: int
    path: str
    job: str
    interruption: tuple | None


choices = st.builds(Choice, st.integers(0, len(FAULTS) - 1), st.integers(0, 11), picks, paths, jobs, interruptions)
with_files = precondition(lambda self: self.model.files)


def _pick(values: Sequence[str | int], number: int):
    return values[number % len(values)]


class ArchiveMachine(RuleBasedStateMachine):
    """The rules are coarse: most faults need a file with a copy, some damage, a job, and then months."""

    def __init__(self, faults: Sequence[str]) -> None:
        super().__init__()
        self.faults, self._stack = faults, ExitStack()
        self._stack.enter_context((host := MemoryHost()).installed())
        self._stack.enter_context(block_ranges())
        self.model = ArchiveModel(host, "release-min-size=0")

    def teardown(self) -> None:
        with self._stack:
            if sys.exc_info()[0] is None:
                self.model.check_liveness()

    @initialize(shape=shapes, scrub=st.sampled_from([0, 100, 30]), choice=choices)
    def populate(self, shape: str, scrub: int, choice: Choice) -> None:
        administration.change(self.model.volume, [f"scrub={scrub}%"])
        self.write("a", "small", "copied", None)
        self.model.copy([self.model.write("a", shape), self.model.write("d/a", "sparse")])
        self.write("b", shape, "released", None)
        self.write("c", "sparse", "partial", None)
        self.model.catalog()
        self.fault(choice)

    @invariant()
    def check(self) -> None:
        self.model.check()

    # -- users -------------------------------------------------------------------------------------------------------

    @rule(path=paths, shape=shapes, stage=stages, interruption=interruptions)
    def write(self, path: str, shape: str, stage: str, interruption: tuple | None) -> None:
        ino = self.model.write(path, shape)
        if stage != "new":
            (self.model.copy if stage == "copied" else self.model.release)([ino], self._interruption(interruption))
        if stage == "partial" and ino in self.model.files:
            self.model.read_block(ino, 0)

    @with_files
    @rule(pick=picks, block=st.integers(0, 2), stays_open=st.booleans(), interruption=interruptions)
    def read(self, pick: int, block: int, stays_open: bool, interruption: tuple | None) -> None:
        ino = self.model.ino(self._path(pick))
        self.model.read_block(ino, block, self._interruption(interruption))
        if stays_open:
            self.model.volume.use(ino, stays_open=True)

    @rule(interruption=interruptions)
    def block_a_writer(self, interruption: tuple | None) -> None:
        self.model.fill(self._interruption(interruption), is_urgent=True)

    @with_files
    @rule(pick=picks, new=paths, keeps_old=st.booleans())
    def rename_or_link(self, pick: int, new: str, keeps_old: bool) -> None:
        (self.model.link if keeps_old else self.model.rename)(self._path(pick), new)

    @with_files
    @rule(pick=picks, is_edited=st.booleans(), job=jobs, undelete=st.booleans())
    def give_away(self, pick: int, is_edited: bool, job: str, undelete: bool) -> None:
        path = self._path(pick)
        if is_edited:
            self.model.write(path)
        self.model.give_away(path)
        self.work(job, None)
        if undelete:
            self.model.delete(path)
            self.model.undelete(path)

    @with_files
    @rule(pick=picks, days=st.lists(st.sampled_from([2, 8, 19]), max_size=3), undelete=st.booleans())
    def delete(self, pick: int, days: list[int], undelete: bool) -> None:
        self.model.delete(path := self._path(pick))
        self.model.let_days_pass(*days)
        if undelete:
            self.model.undelete(path)

    # -- the archiver and the administrator --------------------------------------------------------------------------

    @rule(job=jobs, interruption=interruptions)
    def work(self, job: str, interruption: tuple | None) -> None:
        self._job(job)(self._interruption(interruption))

    @rule(days=st.lists(st.sampled_from([31, 2, 8, 0]), min_size=1, max_size=4), is_scheduled=st.booleans())
    def let_days_pass(self, days: list[int], is_scheduled: bool) -> None:
        self.model.let_days_pass(*days, is_scheduled=is_scheduled)

    @rule(path=paths, interruption=interruptions)
    def undelete(self, path: str, interruption: tuple | None) -> None:
        self.model.undelete(path, self._interruption(interruption, alone=True))

    @rule(adopt=st.booleans(), interruption=interruptions)
    def restore(self, adopt: bool, interruption: tuple | None) -> None:
        self.model.restore(self._interruption(interruption, alone=True), adopt=adopt)

    @rule()
    def move_target(self) -> None:
        self.model.move_target()

    @precondition(lambda self: any(file.is_suspect for file in self.model.files.values()))
    @rule(take=st.sampled_from(["copy", "volume"]), interruption=interruptions)
    def resolve(self, take: str, interruption: tuple | None) -> None:
        self.model.verify(list(self.model.files))
        for ino in list(self.model.files):
            self.model.resolve(ino, take, self._interruption(interruption, alone=True))

    @precondition(lambda self: self.model.volume.policy.hold)
    @rule()
    def end_hold(self) -> None:
        self.model.end_hold()

    # -- faults ------------------------------------------------------------------------------------------------------

    @with_files
    @rule(choice=choices)
    def fault(self, choice: Choice) -> None:
        """Let one of the faults happen, and run a job."""
        model, path = self.model, self._path(choice.file)
        ino = model.ino(path)
        match _pick(self.faults, choice.fault):
            case "rot":
                model.rot(ino)
            case "repair":
                model.repair(ino, _pick(["data", "record", "inode", "items", "write"], choice.variant))
            case "throttle":
                self._job(choice.job)(Interruption(choice.variant, "throttle"))
            case "list":
                model.damage_pack(ino, "list")
            case "pack":
                model.damage_pack(ino, _pick(["lose", "data", "truncate"], choice.variant))
            case "catalog":
                if choice.variant < 8:
                    model.collect()
                model.damage_catalog(
                    _pick([1, 0, 1, 2, 3, 4], choice.file), _pick(["flip", "lose", "truncate"], choice.variant)
                )
                model.restore()
            case "mislaid":
                model.mislay_pack(ino)
            case "backup":
                if choice.variant % 3 == 2:
                    model.forget_ids()
                model.go_back(is_replaced=bool(choice.variant % 2), deleted=path if choice.variant < 6 else None)
            case "twin":
                model.add_twin(path, f"twin-{choice.variant}")
                if choice.variant % 2:
                    model.forget_ids()
                model.damage_pack(ino, "lose")
                model.collect()
            case "attributes":
                model.copy_attributes(path, f"duplicate-{choice.variant}")
            case "volume":
                model.copy_volume()
            case "target clock" | "host clock" | "shared clock" as clock:
                self._set_clock(clock, choice)
        model.check()
        self.work(choice.job, choice.interruption)

    def _set_clock(self, clock: str, choice: Choice) -> None:
        """Work with a wrong clock, soon after a deletion; mostly the clock is then corrected."""
        model, error = self.model, _pick([-365, 365, -40, 40], choice.variant) * DAY
        model.delete(self._path(choice.file))
        model.collect()
        model.set_clocks(error * (clock != "target clock"), error * (clock != "host clock"))
        model.write(choice.path)
        model.scan()
        self.work(choice.job, None)
        if choice.variant < 8:
            model.set_clocks(0, 0)

    def _path(self, pick: int) -> str:
        return _pick(list(self.model.volume.paths()), pick)

    def _job(self, name: str) -> Callable[[Interruption | None], None]:
        job = getattr(self.model, name)
        return job if name in ("serve", "catalog", "collect", "fill") else partial(job, list(self.model.files))

    def _interruption(self, drawn: tuple | None, *, alone: bool = False) -> Interruption | None:
        """Return an interruption; with `alone`, only a crash."""
        if drawn is None:
            return None
        step, event, pick = drawn
        if event in ("kill", "power") or alone or not self.model.files:
            return Interruption(step, "kill" if event == "kill" else "power")
        meanwhile = {
            "write": partial(self.model.write, self._path(pick)),
            "delete": partial(self.model.delete, self._path(pick)),
            "collect": partial(self.model.let_days_pass, 0, 2, 2),
            "read": partial(self.model.read_block, self.model.ino(self._path(pick)), step % 3),
        }
        return Interruption(step, meanwhile[event])


@pytest.mark.long
@soak
@pytest.mark.timeout(
    0
)  # one thread computes and never waits, so only the load of the machine decides how long it takes
@pytest.mark.parametrize("faults", [*((it,) for it in FAULTS), FAULTS], ids=[*FAULTS, "all"])
def test_no_history_breaks_an_invariant(faults: tuple[str, ...]):
    budget = settings(max_examples=examples(15), stateful_step_count=15, suppress_health_check=list(HealthCheck))

    @seed(f"{SEED} {faults}")
    def machine() -> ArchiveMachine:
        return ArchiveMachine(faults)

    run_state_machine_as_test(machine, settings=budget)
