"""Pairs of commands that write to an unmounted volume, with mounts, crashes and earlier copies of devices between them.

The last command of a history refuses and changes nothing.  Or it leaves no new damage, and every file reads as before.
"""

import contextlib
import functools
import io
import itertools
import struct
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import mkdtemp
from unittest.mock import patch

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.files.filesystem import Filesystem
from scoutfs.format.block import LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE, BlockError, Magic, seal
from scoutfs.format.quorum import SlotAddress
from scoutfs.format.superblock import SuperBlock
from scoutfs.fsck.kinds import Kind, Severity
from scoutfs.fsck.replayed import check_replayed
from scoutfs.storage import Device, Volume, VolumeError
from scoutfs.storage.creation import NewVolume, write_volume
from scoutfs.storage.volume import QUORUM_OFFSET, SUPER_OFFSET
from scoutfs.tools import fsck
from scoutfs.tools.offline import (
    change_fencing,
    change_format_version,
    change_quorum_config,
    mkfs,
    prepare_empty_data_device,
    trim,
    undo,
)
from tests.budget import budget, soak
from tests.client.recovery import replayed_volume
from tests.memory import PAGE, Image, MemoryIO
from tests.world.steps import AUTO, unmount, write
from tests.world.world import PORT, World, simulate

pytestmark = pytest.mark.long

SIZE = 256 << 20
ADDRESS = "10.0.0.1"
"""Address of the first host of a simulated world."""
BOTH = ["meta", "data"]
_BTREE = Magic.BTREE.to_bytes(4, "little")


class PowerCut(BaseException):
    """End of a command, which it cannot handle."""


class Devices(MemoryIO):
    """Copies of two images; the power fails after `cut` writes of small blocks, which are those in place."""

    def __init__(self, meta: Image, data: Image, cut: int = -1) -> None:
        super().__init__({"meta": meta.copy(), "data": data.copy()})
        self._cut = cut

    def pwrite(self, fd, buffer, offset, *, durable=False):
        if len(buffer) == SMALL_BLOCK_SIZE:
            if self._cut == 0:
                raise PowerCut
            self._cut -= 1
        return super().pwrite(fd, buffer, offset, durable=durable)

    def discard(self, fd, offset, length):
        image = self.images[self._opened[fd]]
        image.pages = {page: data for page, data in image.pages.items() if not 0 <= page * PAGE - offset < length}


@dataclass(frozen=True)
class State:
    """Present devices of the volume, and the undo files with the errors before their repairs, the latest last."""

    meta: Image
    data: Image
    undos: tuple[tuple[Path, Counter[Kind]], ...] = ()

    def __hash__(self) -> int:
        return hash((frozenset(self.meta.pages.items()), frozenset(self.data.pages.items())))

    def devices(self, cut: int = -1) -> Devices:
        return Devices(self.meta, self.data, cut)


# -- the judge ---------------------------------------------------------------------------------------------------------


@functools.lru_cache(256)
def errors(state: State) -> Counter[Kind]:
    devices = state.devices()
    with Device.open("meta", io=devices) as meta, Device.open("data", io=devices) as data:
        counts = check_replayed(meta, data).report.counts
    return Counter({kind: count for kind, count in counts.items() if kind.severity is Severity.ERROR})


@functools.lru_cache(256)
def files(state: State) -> dict[bytes, tuple[bytes, list[int]]] | None:
    """Return contents and block numbers by name, after any repair or replay that is due; None without a volume."""
    devices = state.devices()
    if errors(state):
        fsck.main(["-y", "--offline", "--accept-data-device", *BOTH], io=devices)
    with contextlib.suppress(ScoutfsError), Volume.open("data", "meta", io=devices) as volume:
        found = Filesystem(replayed_volume(volume))
        return {
            entry.name: (
                b"".join(data for _, data in found.contents(entry.ino)),
                [extent.blkno for extent in found.extents(entry.ino)],
            )
            for entry in found.readdir(1, 2)
            if found.inode(entry.ino).is_regular
        }
    return None


def contents(state: State) -> dict[bytes, int] | None:
    found = files(state)
    return None if found is None else {name: hash(data) for name, (data, _) in found.items()}


def judge(command: str, state: State, **copy: Image) -> None:
    """Run a command on the present devices, or with the `copy` in place of one of them.

    A command that accepts a copy of the metadata must not harm the present volume.  One that accepts a copy of the data
    has made that the present device.
    """
    present, given = damaged(command, state), damaged(command, replace(state, **copy))
    after, status = run(command, given)
    if (after.meta, after.data) == (given.meta, given.data):
        return
    assert status == 0, "it has refused, but changed a device"
    if contents(present) is None or (copy and Kind.SUPER_DAMAGED in errors(present)):
        return  # an interrupted mkfs has left no volume to protect
    allowed = errors(present) | (given.undos[-1][1] if command == "undo" else Counter())
    if "meta" in copy:
        after = replace(after, meta=present.meta)
        allowed |= Counter([Kind.SUPER_MISMATCH])  # it lacks a new format version
    elif command == "change-quorum-config":
        after = replace(after, data=present.data)  # it is not given the data device
    assert contents(after) == contents(present)
    assert not errors(after) - allowed


# -- commands ----------------------------------------------------------------------------------------------------------


def _repair(devices: Devices, file: Path) -> int:
    return fsck.main(["-y", "--offline", "--undo", str(file), *BOTH], io=devices) & ~1


_SLOT = ["-Q", f"0,{ADDRESS},{PORT + 1}"]
COMMANDS: dict[str, Callable[[Devices, Path], int]] = {
    "mkfs": lambda devices, file: mkfs.main(["-q", "-A", *_SLOT, *BOTH], io=devices),
    "repair free space": _repair,
    "repair quorum block": _repair,
    "repair shared blocks": _repair,
    "undo": lambda devices, file: undo.main([str(file), *BOTH], io=devices),
    "trim": lambda devices, file: trim.main(BOTH, io=devices),
    "change-fencing": lambda devices, file: change_fencing.main(["daemon", *BOTH], io=devices),
    "change-format-version": lambda devices, file: change_format_version.main(["-F", *BOTH], io=devices),
    "change-quorum-config": lambda devices, file: change_quorum_config.main(["-F", *_SLOT, "meta"], io=devices),
    "prepare-empty-data-device": lambda devices, file: prepare_empty_data_device.main(["-f", *BOTH], io=devices),
}
FIRST = COMMANDS | {"mkfs -f": lambda devices, file: mkfs.main(["-q", "-A", "-f", *_SLOT, *BOTH], io=devices)}
"""Commands that begin a history: also one that is meant to destroy the files."""


def damaged(command: str, state: State) -> State:
    """Return the state with the damage that a command is to repair."""
    meta = state.meta.copy()
    with contextlib.suppress(BlockError):
        if command == "repair free space":
            blkno = SuperBlock.parse(meta.read(SUPER_OFFSET, SMALL_BLOCK_SIZE)).raw.data_alloc.root.ref.blkno
            meta.write(blkno * LARGE_BLOCK_SIZE + 200, b"damage")
        elif command == "repair quorum block":
            meta.write(QUORUM_OFFSET + 200, b"damage")
        elif command == "repair shared blocks" and len(found := _extents(state)) > 1:
            first, last = (struct.pack("<QB", blkno, 0) for blkno in (found[0], found[-1]))
            for offset in {page * PAGE // LARGE_BLOCK_SIZE * LARGE_BLOCK_SIZE for page in meta.pages}:
                block = meta.read(offset, LARGE_BLOCK_SIZE)
                if block[4:8] == _BTREE and last in block[LARGE_BLOCK_SIZE // 2 :]:
                    head, _, tail = block.rpartition(last)
                    meta.write(offset, seal(head + first + tail, LARGE_BLOCK_SIZE))
    return replace(state, meta=meta)


def _extents(state: State) -> list[int]:
    return [blkno for _, blknos in (files(state) or {}).values() for blkno in blknos]


def run(command: str, state: State, cut: int = -1) -> tuple[State, int | None]:
    """Return the state after a command, and its exit status; None after a power cut."""
    devices, undos = state.devices(cut), state.undos
    file = undos[-1][0] if command == "undo" and undos else Path(mkdtemp(dir="."), "undo").absolute()
    try:
        status = FIRST[command](devices, file)
    except ScoutfsError:
        status = 1
    except PowerCut:
        status = None
    if command == "undo":
        undos = undos[:-1] if status == 0 else undos
    elif file.exists():
        undos = (*undos, (file, errors(state)))
    return State(devices.images["meta"], devices.images["data"], undos), status


def mounted(state: State, *, is_killed: bool = False, size: int = 8192) -> State:
    """Return the state after a node has written a file.  A volume with damage is not mounted."""

    def use(world: World) -> dict[str, Image]:
        world.storage.load_volume({"meta": state.meta, "data": state.data})
        host = world.add_host()
        host.mount(AUTO)
        name = f"file {generation(state)}"
        write(host, name, name.encode().ljust(size, b".")[:size])
        if not is_killed:
            unmount(world, host)
        return world.storage.copy_volume()

    if errors(state):
        return state
    # Different mounts must draw different random numbers, as real ones do.
    result = simulate(use, seed=hash((generation(state), is_killed, size)))
    assert not result.failure, result.report()
    return replace(state, **result.value)


def generation(state: State) -> int:
    """Return the generation number of the metadata device."""
    return SuperBlock.parse(state.meta.read(SUPER_OFFSET, SMALL_BLOCK_SIZE)).generation.number


def after_steps(state: State, *steps: str) -> State:
    for step in steps:
        if step in ("mount", "killed mount"):
            state = mounted(state, is_killed=step != "mount")
        else:
            state = run(step, damaged(step, state))[0]
    return state


# -- histories ---------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def volumes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, State]]:
    """Volumes of format version 1 whose last change was a repair that can be taken back."""
    devices = Devices(Image(SIZE), Image(SIZE))
    with Device.open("meta", writable=True, io=devices) as meta, Device.open("data", writable=True, io=devices) as data:
        slots = {0: SlotAddress(ADDRESS, PORT)}
        write_volume(meta, data, NewVolume(0x5C0FF5, bytes(16), 0, 1, SIZE >> 16, SIZE >> 12, slots))
    new = State(**devices.images)
    with (
        contextlib.chdir(tmp_path_factory.mktemp("undo")),
        patch("scoutfs.tools.offline.contents.probe", return_value={}),
        patch("scoutfs.tools.offline.mkfs.probe", return_value={}),
        patch("scoutfs.tools.offline.contents.find_program", return_value=None),
    ):
        found = {"empty": new, "files": after_steps(new, "mount", "mount")}
        yield {name: after_steps(state, "repair free space") for name, state in found.items()}


def histories(first: str, between: str, start: State) -> Iterator[tuple[State, State]]:
    """Yield the states before and after the last step of a command and of what follows it."""
    if between == "power cut":
        for cut in itertools.count():
            state, status = run(first, damaged(first, start), cut)
            if status is not None:
                return
            yield start, state
    state = after_steps(start, first)
    yield (start, state) if between == "nothing" else (state, after_steps(state, between))


ALL = list(itertools.product(["files", "empty"], FIRST, ["nothing", "mount", "killed mount", "power cut"]))
QUICK = [
    ("files", "repair shared blocks", "nothing"),
    ("files", "repair quorum block", "mount"),
    ("files", "trim", "killed mount"),
    ("files", "change-quorum-config", "nothing"),
    ("files", "undo", "power cut"),
    ("empty", "change-format-version", "killed mount"),
    ("empty", "mkfs -f", "killed mount"),  # only mkfs turns the intent log on
]


@soak
@pytest.mark.parametrize(("volume", "first", "between"), budget(QUICK, ALL))
def test_each_command_after_another(volumes: dict[str, State], volume: str, first: str, between: str) -> None:
    failures = []
    for earlier, state in histories(first, between, volumes[volume]):
        copies = [{role: getattr(earlier, role)} for role in BOTH if getattr(earlier, role) != getattr(state, role)]
        for second, copy in itertools.product(COMMANDS, [{}, *copies]):
            try:
                with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
                    judge(second, state, **copy)
            except AssertionError as error:
                failures.append(f"{second}, with copies of {list(copy)}: {str(error).splitlines()[0]}")
    assert not failures, "\n".join(failures)


@pytest.mark.parametrize("last", ["mount", "killed mount"])
def test_a_copy_of_both_devices_that_was_mounted_too(volumes: dict[str, State], last: str) -> None:
    """After "mount" both have counted equally far; otherwise the copy is one behind, as after a crash."""
    present = mounted(volumes["files"])
    copy = mounted(volumes["files"], is_killed=last != "mount", size=0)
    assert generation(present) - generation(copy) == (0 if last == "mount" else 1)
    for mixed in (replace(present, meta=copy.meta), replace(present, data=copy.data)):
        with pytest.raises(VolumeError, match=r"cop(y|ies)"):
            Volume.open("data", "meta", io=mixed.devices()).close()
    for command, role in itertools.product(COMMANDS, BOTH):
        judge(command, present, **{role: getattr(copy, role)})


@pytest.mark.parametrize(
    "steps",
    [
        ["repair free space", "undo"],
        ["change-fencing", "repair free space", "trim", "change-fencing", "trim", "trim"],
    ],
    ids=", ".join,
)
def test_undo_after_a_longer_history(volumes: dict[str, State], steps: list[str]) -> None:
    judge("undo", after_steps(volumes["files"], *steps))


def test_an_interrupted_undo_can_be_repeated(volumes: dict[str, State]) -> None:
    before = damaged("repair shared blocks", volumes["files"])
    repaired, _ = run("repair shared blocks", before)
    for _, state in histories("undo", "power cut", repaired):
        after, status = run("undo", state)
        assert (status, errors(after)) == (0, errors(before))


def test_a_trim_with_a_copy_of_the_metadata_prevents_undo(volumes: dict[str, State]) -> None:
    """The data blocks that the repair has freed are gone."""
    state = volumes["files"]
    assert run("undo", replace(state, data=after_steps(state, "trim").data))[1] == 1
