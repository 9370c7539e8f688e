"""`scoutfs trim`: only free blocks are discarded, and only those of a volume that is unmounted and intact."""

import errno
import json
import os
from pathlib import Path

import pytest

from scoutfs import cli
from scoutfs.client.background.merge import merge_part
from scoutfs.client.volume.volume_client import new_seq
from scoutfs.errors import ScoutfsError
from scoutfs.files.filesystem import Filesystem
from scoutfs.format.net import Command
from scoutfs.format.superblock import SuperBlock
from scoutfs.storage import Device, SystemIO
from scoutfs.tools.offline import trim
from tests import kernel_images
from tests.memory import Image
from tests.sparse import data_segments
from tests.tools.recorded import sparse
from tests.world import steps
from tests.world.clients import logged_errors
from tests.world.world import World, simulate

MIB = 1 << 20
SUPER, QUORUM = 65536, 17 * 4096


class Discards(SystemIO):
    """Recorder of discards by file name; files in `unsupported` refuse them."""

    def __init__(self, *unsupported: str) -> None:
        self.ranges: list[tuple[str, int, int]] = []
        self._unsupported = unsupported

    def discard(self, fd: int, offset: int, length: int) -> None:
        name = Path(os.readlink(f"/proc/self/fd/{fd}")).name
        if name in self._unsupported:
            raise OSError(errno.EOPNOTSUPP, "not supported")
        self.ranges.append((name, offset, length))


def run(io: SystemIO, *words: str) -> int:
    return trim.main(words, io=io)


def write(path: str | Path, offset: int, data: bytes) -> None:
    with open(path, "r+b") as file:
        file.seek(offset)
        file.write(data)


def stored(path: str | Path) -> int:
    """Return the number of bytes of a file that are not in holes."""
    with open(path, "rb") as file:
        return sum(length for _, length in data_segments(file.fileno()))


def make(*paths: str) -> None:
    """Make a volume on devices that had other contents."""
    for path in paths:
        sparse(path, 512 * MIB // len(paths))
        for offset in range(8 * MIB, 512 * MIB // len(paths), 16 * MIB):
            write(path, offset, b"old contents" * 10_000)
    assert cli.main(["mkfs", "-q", "-A", "-Q0,127.0.0.1,6000", *paths]) == 0


def contents(meta: Path, data: Path) -> dict[int, object]:
    found: dict[int, object] = {}
    with Filesystem.open(data, meta) as files:
        directories = [1]
        while directories:
            for entry in files.readdir(directories.pop(), 2):
                inode = files.inode(entry.ino)
                directories += [inode.ino] if inode.is_directory else []
                has_data = inode.is_regular and not inode.offline_blocks
                found[inode.ino] = inode, has_data and [hash(piece) for piece in files.contents(inode.ino)]
    return found


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SCOUTFS_STATE_DIR", str(tmp_path / "state"))


@pytest.mark.long
def test_a_kernel_module_volume_shrinks_and_keeps_its_files(tmp_path, capsys):
    meta, data = kernel_images.unpack_volume("rich-v1", tmp_path)
    before, size = contents(meta, data), stored(meta)
    with Filesystem.open(data, meta) as files:
        free = files.statfs()
    assert cli.main(["trim", "--json", str(data), str(meta)]) == 0
    said = json.loads(capsys.readouterr().out)
    assert said["data"]["bytes"] == free.free_data_blocks * 4096
    assert said["metadata"]["bytes"] == free.free_meta_blocks * 65536
    assert stored(meta) < size
    assert contents(meta, data) == before
    assert cli.main(["fsck", "-n", str(meta), str(data)]) == 0


@pytest.mark.long
def test_a_merge_that_was_in_progress_is_finished_afterwards():
    """The result of a part is not in any tree yet, and the blocks that it has freed are still in use."""

    def leave_during_a_merge(world: World) -> dict[str, Image]:
        host, gone = world.start(1, 1, meta_blocks=4096, data_blocks=65536, can_fence=False)
        node = host.inside
        node.call(node.background.stop)
        steps.write(gone, "file")
        steps.unmount(world, gone)
        node.call(node.files.commit)
        node.call(node.files.transactions.wait_open)
        request = node.call(node.client.ask, Command.GET_LOG_MERGE)
        volume = world.volume()
        result = merge_part(volume.meta, volume.fsid, request, new_seq, print)
        node.call(node.client.ask, Command.COMMIT_LOG_MERGE, result)
        steps.unmount(world, host)
        return world.storage.copy_volume()

    def finish_the_merge(world: World) -> None:
        world.storage.load_volume(trimmed)
        host = world.add_host()
        host.mount(steps.AUTO)
        with pytest.raises(ScoutfsError, match="No such file"):
            host.inside.call(host.inside.client.ask, Command.GET_LOG_MERGE)
        assert steps.read(host, "file") == b"data"
        assert logged_errors(world) == []
        world.check()

    before = simulate(leave_during_a_merge, seed=1)
    assert not before.failure, before.report()
    images = before.value
    for path, image in images.items():
        sparse(path, image.size)
        for page, data in image.pages.items():
            write(path, page * 4096, data)
    assert cli.main(["trim", "meta", "data"]) == 0
    trimmed = {path: Image.of_file(Path(path)) for path in images}
    assert len(trimmed["meta"].pages) < len(images["meta"].pages)
    after = simulate(finish_the_merge, seed=2)
    assert not after.failure, after.report()


@pytest.mark.parametrize("paths", [["one"], ["meta", "data"]])
def test_old_contents_are_discarded_unless_it_is_a_dry_run(paths, capsys):
    make(*paths)
    before = [Image.of_file(Path(path)) for path in paths]
    capsys.readouterr()
    assert cli.main(["trim", "--dry-run", *paths]) == 0
    promised = capsys.readouterr().out
    assert [Image.of_file(Path(path)) for path in paths] == before
    assert cli.main(["trim", *paths]) == 0
    assert capsys.readouterr().out == promised.replace("would be ", "") != promised
    assert not any(b"old contents" in page for path in paths for page in Image.of_file(Path(path)).pages.values())
    assert cli.main(["fsck", "-n", *paths]) == 0


def test_options_select_whole_blocks_of_each_device():
    make("meta", "data")
    io = Discards()
    assert run(io, "-o", str(100 * MIB + 1), "-l", "1M", "meta", "data") == 0
    assert io.ranges == [("meta", 100 * MIB + 65536, MIB - 65536), ("data", 100 * MIB + 4096, MIB - 4096)]
    assert run(io := Discards(), "--minimum", "256M", "meta", "data") == 0
    assert io.ranges == []
    make("one")
    assert run(io := Discards(), "-o", "500M", "one") == 0
    assert io.ranges == [("one", 500 * MIB, 12 * MIB)]


@pytest.mark.long
@pytest.mark.parametrize("name", ["multi3-M1_busy3", "multi3-M2_killed", "crash1-D_merge"])
@pytest.mark.parametrize("options", [[], ["-n"]])
def test_a_mounted_or_crashed_volume_is_refused(name, options, tmp_path):
    with pytest.raises(ScoutfsError, match="cleanly unmounted to discard"):
        run(io := Discards(), *options, *map(str, kernel_images.unpack_volume(name, tmp_path)))
    assert io.ranges == []


@pytest.mark.parametrize(("path", "offset"), [("meta", SUPER), ("data", SUPER), ("meta", QUORUM), ("meta", 2 << 16)])
def test_a_damaged_volume_is_refused(path, offset):
    make("meta", "data")
    write(path, offset + 200, b"damage")
    before = Image.of_file(Path("meta"))
    with pytest.raises(ScoutfsError, match=r"is damaged .* run 'fsck\.scoutfs DEVICES' first"):
        run(io := Discards(), "meta", "data")
    assert (io.ranges, Image.of_file(Path("meta"))) == ([], before)


def test_discards_stop_when_another_host_mounts_the_volume():
    class Mounting(Discards):
        def discard(self, fd: int, offset: int, length: int) -> None:
            super().discard(fd, offset, length)
            write("meta", QUORUM + 100, b"begin")

    make("meta", "data")
    with pytest.raises(ScoutfsError, match="another host has begun to use the volume"):
        run(io := Mounting(), "meta", "data")
    assert len(io.ranges) == 1


def test_a_device_without_discard_support_is_reported(capsys):
    make("meta", "data")
    assert run(io := Discards("meta"), "meta", "data") == 0
    assert "meta: the discard operation is not supported" in capsys.readouterr().err
    assert {name for name, *_ in io.ranges} == {"data"}
    assert run(Discards("meta", "data"), "meta", "data") == 1


def test_a_repair_cannot_be_undone_after_its_old_trees_were_discarded(capsys):
    make("meta", "data")
    with Device.open("meta") as meta:
        blkno = SuperBlock.parse(meta.read(SUPER, 4096)).raw.data_alloc.root.ref.blkno
    write("meta", (blkno << 16) + 200, b"damage")
    assert cli.main(["fsck", "-y", "--undo", "undo", "meta", "data"]) == 1
    assert cli.main(["trim", "meta", "data"]) == 0
    assert cli.main(["undo", "undo", "meta", "data"]) == 1
    assert "can no longer be undone" in capsys.readouterr().err


def test_metadata_that_is_one_mount_old_is_refused():
    """The first mount after the copy has raised the generation of the data device, and may still run."""
    make("meta", "data")
    with Device.open("data") as data:
        found = SuperBlock.parse(data.read(SUPER, 4096))
    found.raw.id += 1
    write("data", SUPER, found.build())
    with pytest.raises(ScoutfsError, match="may be an earlier copy"):
        run(io := Discards(), "meta", "data")
    assert io.ranges == []
