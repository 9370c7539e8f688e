"""Readers, fsck, repairs and other offline commands on a crashed volume with intent logs (spec 07 §13.7)."""

import json
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.replayed import with_logs_replayed
from scoutfs.format.alloc import build_list_block, read_list_block
from scoutfs.format.block import LARGE_BLOCK_SIZE, Ref
from scoutfs.format.intent_log import LogArea
from scoutfs.format.logs import LogTrees
from scoutfs.format.superblock import INTENT_LOG, SuperBlock
from scoutfs.fsck.check import Outcome, check_volume
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.replayed import check_replayed
from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.metadata.btree import tree_of
from scoutfs.metadata.shared_trees.replay_view import replay_in_memory
from scoutfs.metadata.writer import NoBlocks
from scoutfs.repair.new_blocks import NewBlocks
from scoutfs.repair.repair import Repaired, repair_volume
from scoutfs.repair.transaction import count_write
from scoutfs.storage.backup import erase_backups
from scoutfs.storage.creation import NewVolume
from scoutfs.storage.device import Device
from scoutfs.storage.transfers import Transfers
from scoutfs.storage.volume import SUPER_OFFSET, Volume
from scoutfs.tools import fsck
from scoutfs.tools.offline import change_fencing, trim, undo
from scoutfs.tools.reading import cat, cp, df
from tests.client.power_cuts import Flush, Write, cuts
from tests.memory import PAGE, Image, MemoryIO
from tests.world.steps import AUTO, start, unmount, write
from tests.world.storage import DATA, META
from tests.world.test_intent_log import append, area_of
from tests.world.world import World, simulate

pytestmark = pytest.mark.long

SYNCED = {"old": b"data", "0": b"abc", "1": b"abc"}


class RecordingIO(MemoryIO):
    """System calls on images in memory, with a `log` of the writes and flushes."""

    def __init__(self, images: dict[str, Image]) -> None:
        super().__init__(images)
        self.log: list[Write | Flush] = []

    def pwrite(self, fd, buffer, offset, *, durable=False):
        self.log.append(Write(self._opened[fd], offset, bytes(buffer), durable))
        return super().pwrite(fd, buffer, offset, durable=durable)

    def flush(self, fd):
        self.log.append(Flush(self._opened[fd]))


@dataclass
class Crashed:
    """A volume on which node N has appended "a", "b" and "c" to the file N, with one record each.

    areas: the logs of the two nodes
    """

    images: dict[str, Image]
    areas: list[LogArea]

    def __post_init__(self) -> None:
        self.images = {name: image.copy() for name, image in self.images.items()}
        self.io = RecordingIO(self.images)
        self.meta = Device.open("meta", writable=True, io=self.io)
        self.data = Device.open("data", writable=True, io=self.io)

    @property
    def super(self) -> SuperBlock:
        return SuperBlock.parse(self.images["meta"].read(SUPER_OFFSET, PAGE))

    def volume(self) -> Volume:
        return Volume.open("data", "meta", writable=False, io=self.io)

    def files(self, *, replays: bool = True) -> dict[str, bytes]:
        volume = with_logs_replayed(self.volume(), lambda text, lost: None) if replays else self.volume()
        return contents(Filesystem(volume))

    def check(self) -> Outcome:
        return check_replayed(self.meta, self.data)

    def repair(self, **options) -> Repaired:
        return repair_volume(self.meta, self.data, self.check(), now=0, **options)

    def fsck(self, *options: str) -> int:
        return fsck.main([*options, "meta", "data"], io=self.io)

    def damage_second_record(self) -> None:
        self.images["meta"].write(self.areas[0].page_nr(1) * PAGE, b"\xdd" * PAGE)

    def list_a_used_block_as_free(self) -> None:
        """Put a block of the committed state where the replay of node 0 allocates its first block."""
        items = tree_of(self.volume(), self.super.raw.logs_root).items()
        [trees] = [each for item in items if (each := LogTrees.parse(item.value)).rid == self.areas[0].rid]
        ref = Ref(trees.meta_avail.ref.blkno, trees.meta_avail.ref.seq)
        offset = ref.blkno * LARGE_BLOCK_SIZE
        block = read_list_block(self.images["meta"].read(offset, LARGE_BLOCK_SIZE), "")
        blknos = [self.super.raw.fs_root.ref.blkno, *block.blknos[1:]]
        self.images["meta"].write(offset, build_list_block(self.super.fsid, ref, blknos, start=block.start))

    def save(self, directory: Path) -> list[str]:
        """Write image files, and return the arguments that name them."""
        for name, image in self.images.items():
            with (directory / name).open("wb") as file:
                file.truncate(image.size)
                for number, page in image.pages.items():
                    file.seek(number * PAGE)
                    file.write(page)
        return ["-m", str(directory / "meta"), str(directory / "data")]


def contents(files: Filesystem) -> dict[str, bytes]:
    entries = {name: files.entry(1, name.encode()) for name in SYNCED}
    return {name: files.read(entry.ino, 0, 100) for name, entry in entries.items() if entry is not None}


def _crash(world: World) -> tuple[dict[str, Image], list[LogArea]]:
    world.has_intent_log = True
    hosts = start(world, 1, 1)
    write(hosts[0], "old")
    for host in hosts:
        write(host, str(host.nr), b"")
    for host in hosts:
        host.run(append, str(host.nr), b"")
    for host in hosts:
        host.inside.call(host.inside.files.commit)
    for host in hosts:
        for letter in (b"a", b"b", b"c"):
            host.run(append, str(host.nr), letter)
    return world.storage.copy_volume(), [area_of(host) for host in hosts]


@pytest.fixture(scope="module")
def original() -> Crashed:
    run = simulate(_crash)
    assert not run.failure, run.report()
    crashed = Crashed(*run.value)
    assert crashed.files(replays=False) == {"old": b"data", "0": b"", "1": b""}
    return crashed


@pytest.fixture
def crashed(original: Crashed) -> Crashed:
    return replace(original)


# -- readers -----------------------------------------------------------------------------------------------------------


def test_readers_see_the_synced_state_and_write_nothing(crashed: Crashed, tmp_path: Path, capfd):
    assert crashed.files() == SYNCED
    assert not crashed.io.log
    devices = crashed.save(tmp_path)
    with Filesystem.open(tmp_path / "data", tmp_path / "meta") as files:
        assert contents(files) == SYNCED
    assert cat.main([*devices, "0"]) == 0
    assert capfd.readouterr() == ("abc", "")


def test_readers_report_a_damaged_log(crashed: Crashed, tmp_path: Path, capfd):
    crashed.damage_second_record()
    devices = crashed.save(tmp_path)
    with pytest.raises(DamagedBlock, match=f"node {crashed.areas[0].rid:016x} cannot be replayed.*-y --offline"):
        Filesystem.open(tmp_path / "data", tmp_path / "meta")
    assert cat.main([*devices, "0", "1"]) == 1
    assert capfd.readouterr().out == "aabc"
    assert df.main(devices) == 1
    assert cp.main(["-r", "--errors", str(tmp_path / "lost"), *devices, "/", str(tmp_path / "copy")]) == 1
    assert "cannot be replayed" in (tmp_path / "lost").read_text()


def test_no_read_bypasses_a_replay(crashed: Crashed):
    draft = replay_in_memory(crashed.meta).meta
    offset = max(draft.pages)
    buffer = memoryview(bytearray(PAGE))
    draft.read_into(offset, buffer)
    assert buffer == draft.pages[offset]
    crashed.io.suits_aio = lambda status: True
    assert crashed.meta.aio_descriptor is not None
    assert Transfers(draft)._fd is None


def test_a_reader_follows_the_device_once_the_volume_changes(crashed: Crashed):
    files = Filesystem(with_logs_replayed(crashed.volume(), None))
    assert contents(files) == SYNCED
    crashed.damage_second_record()
    crashed.repair()
    files.refresh()
    assert contents(files) == SYNCED | {"0": b"a"}


def test_a_replay_in_memory_does_not_advance_the_stable_seq(crashed: Crashed):
    """The nodes may still be running, and a scan of the index would miss their further changes."""
    files = Filesystem(with_logs_replayed(crashed.volume(), None))
    assert files.last_stable_seq() == min(area.trans_seq for area in crashed.areas) - 1


def test_a_log_that_grows_while_it_is_read_is_not_damaged(crashed: Crashed):
    image = crashed.images["meta"]
    area = crashed.areas[0]
    unwritten = [area.page_nr(0), area.page_nr(1)]
    pages = {number: image.pages.pop(number) for number in unwritten}
    read = image.read

    def read_and_write(offset: int, length: int) -> bytes:
        found = read(offset, length)
        if offset == area.page_nr(0) * PAGE and unwritten:
            number = unwritten.pop(0)
            image.pages[number] = pages[number]
        return found

    image.read = read_and_write
    assert not replay_in_memory(crashed.meta).losses


def test_tools_import_the_server_only_for_a_replay_and_need_no_compiled_module(crashed: Crashed, tmp_path: Path):
    program = """if True:
        import sys
        from importlib.machinery import FileFinder, SourceFileLoader

        import scoutfs

        def only_sources(path):
            if not path.startswith(scoutfs.__path__[0]):
                raise ImportError
            return FileFinder(path, (SourceFileLoader, [".py"]))

        sys.path_hooks.insert(0, only_sources)
        sys.path_importer_cache.clear()

        from scoutfs.tools import fsck
        from scoutfs.tools.reading import cat, cp
        assert "scoutfs.server" not in sys.modules
        sys.exit(cat.main(sys.argv[1:]))
    """
    command = [sys.executable, "-c", program, *crashed.save(tmp_path), "0"]
    result = subprocess.run(command, capture_output=True, timeout=60, check=False)
    assert (result.stdout, result.stderr) == (b"abc", b"")


# -- the check ---------------------------------------------------------------------------------------------------------


def test_the_check_notes_each_log_with_records(crashed: Crashed):
    outcome = crashed.check()
    notes = [finding.details for finding in outcome.report.findings() if finding.kind is Kind.INTENT_LOG]
    assert {note["rid"]: note["records"] for note in notes} == {area.rid: 3 for area in crashed.areas}
    assert not outcome.report.errors
    assert outcome.super_block.build() == crashed.super.build()
    assert not crashed.io.log


def test_a_damaged_log_is_an_error(crashed: Crashed, capsys):
    crashed.damage_second_record()
    assert crashed.fsck("-n") == fsck.UNCORRECTED
    assert "error: intent-log-damaged" in capsys.readouterr().out


def test_a_commit_during_the_check_is_not_mistaken_for_damage(crashed: Crashed):
    """The server's superblock has the same write counter as that of the replay."""
    draft = replay_in_memory(crashed.meta).meta
    replayed = SuperBlock.parse(draft.read(SUPER_OFFSET, PAGE))

    def commit(progress: object) -> None:
        while crashed.super.raw.hdr.seq < replayed.raw.hdr.seq:
            count_write(crashed.meta, crashed.super)
        draft.is_current()

    outcome = check_volume(draft, crashed.data, progress=commit)
    assert (outcome.report.errors, outcome.attempts) == (0, 2)


# -- repairs -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("check", [check_volume, check_replayed])
def test_a_repair_commits_the_logs(crashed: Crashed, check: Callable[..., Outcome]):
    result = repair_volume(crashed.meta, crashed.data, check(crashed.meta, crashed.data), now=0, automatic=True)
    assert result.replayed == {area.rid: 3 for area in crashed.areas}
    assert not list(result.files())
    assert not crashed.check().report.counts
    assert crashed.files(replays=False) == SYNCED
    assert crashed.super.has_intent_log


def test_a_repair_survives_a_power_cut_at_every_write(crashed: Crashed, original: Crashed):
    crashed.repair()
    for cut in cuts(original.images, crashed.io.log, seed=1, random_cuts=1):
        after = Crashed(cut.built(), crashed.areas)
        assert after.files() == SYNCED, (cut.place, cut.kind)
        if cut.kind == "nothing":
            assert not after.repair().after.report.errors
            assert after.files(replays=False) == SYNCED


def test_only_yes_gives_up_a_damaged_log(crashed: Crashed, capsys):
    crashed.damage_second_record()
    assert crashed.fsck("-p", "--offline") == fsck.UNCORRECTED
    assert "repair with -y" in capsys.readouterr().out
    assert not crashed.io.log
    assert crashed.fsck("-y", "--offline") == fsck.CORRECTED
    [line] = [line for line in capsys.readouterr().out.splitlines() if line.endswith("these changes are now lost")]
    assert f"{crashed.areas[0].rid:016x}" in line
    assert crashed.files(replays=False) == SYNCED | {"0": b"a"}


def test_every_file_is_named_if_records_are_lost(crashed: Crashed):
    crashed.damage_second_record()
    assert {file.path for file in crashed.repair().files()} == {b"/", b"/old", b"/0", b"/1"}


def test_a_repair_does_not_trust_the_free_list_of_a_log(crashed: Crashed):
    crashed.list_a_used_block_as_free()
    used = crashed.super.raw.fs_root.ref.blkno * LARGE_BLOCK_SIZE
    assert crashed.fsck("-y", "--offline") == fsck.CORRECTED
    assert used not in [entry.offset for entry in crashed.io.log if isinstance(entry, Write)]
    assert crashed.files(replays=False) == SYNCED


@pytest.mark.parametrize("damaged", ["meta_freed", "bloom_ref", "data_avail", "server_meta_avail", "server_meta_freed"])
def test_a_repair_keeps_the_records_if_their_commit_would_fail(crashed: Crashed, damaged: str, capsys):
    raw = crashed.super.raw
    trees = [LogTrees.parse(item.value) for item in tree_of(crashed.volume(), raw.logs_root).items()]
    for field in raw[damaged] if damaged.startswith("server") else [each[damaged] for each in trees]:
        ref = field.get("root", field).get("ref", field)
        if ref.blkno:
            crashed.images["meta"].write(ref.blkno * LARGE_BLOCK_SIZE, b"\xdd" * PAGE)
    assert crashed.fsck("-y", "--offline", "--json") == fsck.CORRECTED
    repair = json.loads(capsys.readouterr().out)["repair"]
    assert [(log["records"], log["lost"]) for log in repair["intent_logs"]] == [(3, None)] * 2
    assert not repair["files"]
    assert crashed.files(replays=False) == SYNCED


def test_a_rebuild_spares_a_log_that_it_gives_up(crashed: Crashed, monkeypatch):
    """An interrupted or undone repair must find the log again."""
    crashed.images["meta"].write(crashed.areas[0].page_nr(0) * PAGE, b"\xdd" * PAGE)
    spared = []
    rebuild = sys.modules[repair_volume.__module__].rebuild

    def watched(meta, data, super_block, evidence, *rest):
        blocks = NewBlocks(meta, super_block.fsid, evidence)
        with pytest.raises(NoBlocks):
            blocks.exchange(evidence.total)
        spared.extend(blkno not in blocks.taken for blkno in crashed.areas[0].blknos)
        return rebuild(meta, data, super_block, evidence, *rest)

    monkeypatch.setattr("scoutfs.repair.repair.rebuild", watched)
    assert crashed.repair().lost_logs.keys() == {crashed.areas[0].rid}
    assert spared == [True] * 32
    assert not crashed.check().report.counts


def test_nothing_is_replayed_if_the_volume_was_mounted_after_the_check(crashed: Crashed):
    outcome = crashed.check()
    count_write(crashed.meta, crashed.super)
    crashed.io.log.clear()
    with pytest.raises(ScoutfsError, match="mounted after the check"):
        repair_volume(crashed.meta, crashed.data, outcome, now=0)
    assert not crashed.io.log


@pytest.mark.parametrize("field", ["checksum", "mark", "version"])
def test_the_logs_are_replayed_under_a_recovered_superblock(crashed: Crashed, field: str):
    damaged = crashed.super
    damaged.raw.fmt_vers &= {"checksum": -1, "mark": ~INTENT_LOG, "version": 0}[field]
    crashed.images["meta"].write(SUPER_OFFSET, b"junk" + damaged.build()[4:])
    with Device.open("meta", writable=True, io=crashed.io) as meta:
        erase_backups(meta)
    assert not crashed.repair().after.report.errors
    assert crashed.files(replays=False) == SYNCED
    assert crashed.super.has_intent_log


def _crash_after_a_change_of_version(world: World) -> tuple[dict[str, Image], list[LogArea]]:
    """Leave a volume whose only items of format version 2 are in an intent log."""
    [host] = world.create(1)
    slots = world.volume().quorum_config.slots
    world.format(NewVolume(1, bytes(16), 0, 1, 1 << 17, 1 << 18, slots, uses_reservations=True, has_intent_log=True))
    host.mount(AUTO)
    write(host, "old")
    unmount(world, host)
    for path in META, DATA:
        image = world.storage.images[path]
        changed = SuperBlock.parse(image.read(SUPER_OFFSET, PAGE))
        changed.raw.fmt_vers += 1
        image.write(SUPER_OFFSET, changed.build())
    host.mount(AUTO)
    host.run(append, "old", b"+new")
    return world.storage.copy_volume(), [area_of(host)]


@pytest.mark.parametrize("field", ["checksum", "version"])
def test_a_recovered_superblock_gets_the_format_version_that_the_logs_need(field: str):
    run = simulate(_crash_after_a_change_of_version)
    assert not run.failure, run.report()
    crashed = Crashed(*run.value)
    assert crashed.files(replays=False) == {"old": b"data"}
    outdated = SuperBlock.parse(crashed.images["data"].read(SUPER_OFFSET, PAGE))
    outdated.raw.fmt_vers = 1
    crashed.images["data"].write(SUPER_OFFSET, outdated.build())
    damaged = crashed.super
    damaged.raw.fmt_vers &= {"checksum": -1, "version": 0}[field]
    crashed.images["meta"].write(SUPER_OFFSET, b"junk" + damaged.build()[4:])
    erase_backups(crashed.meta)
    assert not crashed.repair().after.report.errors
    assert crashed.files(replays=False) == {"old": b"data+new"}
    assert (crashed.super.fmt_vers, crashed.super.has_intent_log) == (2, True)


def test_a_rebuilt_superblock_is_reported_to_lose_the_logs(crashed: Crashed, capsys):
    crashed.images["meta"].write(SUPER_OFFSET, bytes(PAGE))
    with Device.open("meta", writable=True, io=crashed.io) as meta:
        erase_backups(meta)
    assert crashed.fsck("-y", "--offline", "--merge-all-leaves") == fsck.CORRECTED
    assert "changes that were only in them are lost" in capsys.readouterr().out


def test_undo_brings_the_logs_back(crashed: Crashed, tmp_path: Path):
    assert crashed.fsck("-y", "--offline", "--undo", str(tmp_path / "undo")) == fsck.CLEAN
    undo.main([str(tmp_path / "undo"), "meta", "data"], io=crashed.io)
    report = crashed.check().report
    assert (report.errors, report.counts[Kind.INTENT_LOG]) == (0, 2)
    assert crashed.files() == SYNCED


# -- other commands ----------------------------------------------------------------------------------------------------


def test_trim_refuses_the_volume(crashed: Crashed, original: Crashed):
    with pytest.raises(ScoutfsError, match="cleanly unmounted"):
        trim.main(["meta", "data"], io=crashed.io)
    assert crashed.images == original.images


def test_a_forced_change_of_fencing_keeps_the_logs(crashed: Crashed):
    assert change_fencing.main(["--force", "daemon", "meta", "data"], io=crashed.io) == 0
    assert crashed.files() == SYNCED
