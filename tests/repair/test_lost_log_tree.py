"""Reading and repair after the loss of a log tree, or of the list of all log trees."""

import stat

import pytest

from scoutfs.files.namespace.linking import rmdir
from scoutfs.files.namespace.rename import Names, RenameFlag
from scoutfs.files.rebuild import LOST_FOUND
from scoutfs.format.alloc import read_list_block
from scoutfs.format.block import LARGE_BLOCK_SIZE
from scoutfs.format.logs import LogTrees
from scoutfs.metadata.btree import tree_of
from tests.client.renames import run_rename
from tests.repair.aged import Block, Images, blocks_by_kind
from tests.repair.test_aged_volumes import ROOT, Files, Reader, repair
from tests.world.operations import Operations
from tests.world.world import World, simulate

pytestmark = pytest.mark.long

DIRECTORIES = {
    "old": "",
    "new": "",
    "last": "",
    "moved": "old",
    "outer": "",
    "inner": "outer",
    "gone": "",
    "saved": "gone",
}
"""The parent of each directory at the start."""


def _scenario(world: World) -> tuple[Images, dict[str, int]]:
    """Three nodes change the same names one after the other, and the log tree of the second is lost."""
    first, second, third = map(Operations, world.start(1, 2))
    inos = {"": ROOT}
    for name, parent in DIRECTORIES.items():
        inos[name] = first.make(name.encode(), at=inos[parent], mode=stat.S_IFDIR | 0o755)
    for name in "abc":
        inos[name] = first.make(name.encode())

    def rename(node: Operations, name: str, old: str, new: str, other: str = "") -> None:
        names = Names(inos[old], name.encode(), inos[new], (other or name).encode())
        node.inside.call(run_rename, node.files, names, int(RenameFlag.EXCHANGE) if other else 0)

    rename(second, "moved", "old", "new")
    rename(second, "inner", "outer", "")
    rename(second, "saved", "gone", "")
    rename(second, "a", "", "", "b")
    rename(third, "moved", "new", "last")
    rename(third, "outer", "", "inner")
    rename(third, "a", "", "", "c")
    third.run(rmdir, ROOT, b"gone")
    third.inside.call(lambda: third.files.drop_inode(inos["gone"], unlinked=True))
    world.wait_until(lambda: third.inode(inos["gone"]) is None, "the deletion")
    third.inside.call(third.files.commit)
    volume = world.volume()
    logs = (LogTrees.parse(item.value) for item in tree_of(volume, volume.read_super().raw.logs_root).items())
    [leaf] = [trees.item_root.ref.blkno for trees in logs if trees.rid == int(second.host.rid, 16)]
    return Block(leaf).destroy(world.storage.copy_volume()), inos


@pytest.fixture(scope="module", params=["reader", "repair"])
def places(request: pytest.FixtureRequest) -> dict[str, set[str]]:
    """By the original name of each file that is found, the directories in which it has a name."""
    run = simulate(_scenario)
    assert not run.failure, run.report()
    images, inos = run.value
    if request.param == "repair":
        repair(images)
    files = Reader(images).files
    names = {ino: name for name, ino in inos.items()}
    assert all(files[ino]["names"] == {(ROOT, LOST_FOUND)} for ino in files.keys() - names.keys())
    return {
        names[ino]: {names.get(parent, "lost+found") for parent, _ in files[ino]["names"]}
        for ino in files.keys() & names.keys() - {ROOT}
    }


def test_a_directory_is_only_at_its_newest_place(places):
    assert places["moved"] == {"last"}


def test_a_cycle_of_directories_is_cut(places):
    assert (places["inner"], places["outer"]) == ({"lost+found"}, {"inner"})


def test_a_deleted_directory_stays_deleted_and_what_was_in_it_is_found(places):
    assert "gone" not in places
    assert places["saved"] == {"lost+found"}


def test_a_file_whose_name_was_exchanged_is_found(places):
    assert (places["a"], places["c"]) == ({"lost+found"}, {""})


def _short_lived_files(world: World) -> tuple[Images, Files]:
    """A file that only its node's log tree has ever had is deleted without a deletion item."""
    [node] = map(Operations, world.start(1))
    node.make(b"kept", b"data")
    for name in (b"one", b"two", b"three"):
        ino = node.make(name, b"data")
        node.inside.call(node.files.commit)
        node.remove(name)
        world.wait_until(lambda ino=ino: node.inode(ino) is None, "the deletion")
        node.inside.call(node.files.commit)
    images = world.storage.copy_volume()
    return blocks_by_kind(images)["logs_root leaf"][0].destroy(images), Reader(images).files


def test_no_file_returns_from_a_free_list_if_the_list_of_log_trees_is_lost():
    run = simulate(_short_lived_files)
    assert not run.failure, run.report()
    images, files = run.value
    assert Reader(images).files == files
    repair(images)
    assert Reader(images).files == files


def _last_commit(world: World, files: int, *, is_first: bool) -> tuple[Images, dict[int, bytes]]:
    """Return the devices before a commit whose changes are all in the intent log, and its blocks by byte offset."""
    world.has_intent_log = True
    [node] = map(Operations, world.start(1))
    for number in range(files):
        node.make(b"%0200d" % number, b"data")
    if not is_first:
        node.inside.call(node.files.commit)
    node.inside.call(node.files.fsync, node.make(b"logged", b"data"))
    before = world.storage.copy_volume()
    head = node.inside.call(lambda: node.files.transactions.current._parsed.meta_avail)
    free = read_list_block(before["meta"].read(head.ref.blkno * LARGE_BLOCK_SIZE, LARGE_BLOCK_SIZE), "").blknos
    node.inside.call(node.files.commit)
    after = world.storage.copy_volume()["meta"]
    blocks = {at: after.read(at, LARGE_BLOCK_SIZE) for at in (blkno * LARGE_BLOCK_SIZE for blkno in free[:30])}
    return before, {at: data for at, data in blocks.items() if data != before["meta"].read(at, LARGE_BLOCK_SIZE)}


@pytest.mark.parametrize(("files", "is_first"), [(3, True), (3, False), (80, False)])
def test_a_torn_commit_loses_nothing_if_the_list_of_log_trees_is_lost_too(files, is_first):
    run = simulate(lambda world: _last_commit(world, files, is_first=is_first))
    assert not run.failure, run.report()
    before, blocks = run.value
    expected = Reader(before).files
    assert len(expected) == files + 2
    assert len(blocks) > 3
    for missing in (None, *blocks):
        images = blocks_by_kind(before)["logs_root leaf"][0].destroy(before)
        for offset in blocks.keys() - {missing}:
            images["meta"].write(offset, blocks[offset])
        repair(images)
        assert Reader(images).files == expected, missing
