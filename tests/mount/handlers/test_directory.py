"""Directory listings: entries and attributes are always current."""

import errno
import random
from collections import Counter
from collections.abc import Iterator

import pytest
import trio

from scoutfs.client.volume.item_cache import RootsNeeded
from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.files.items import fs_key, fs_range
from scoutfs.files.namespace.create import create
from scoutfs.files.namespace.linking import unlink
from scoutfs.files.store import inode_request
from scoutfs.format.keys import FsType
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.metadata.blocks import StaleBlockError
from scoutfs.mount.control import tree
from scoutfs.mount.kernel_cache import directories
from scoutfs.mount.kernel_cache.inodes import CONTENDED, KEPT
from tests.mount.kernel_world import Kernel
from tests.mount.mounted_in_memory import CALLER, REGULAR, Mounted
from tests.mount.requests import SHORT_ENTRY, refused


@pytest.fixture
def mounted() -> Iterator[Mounted]:
    found = Mounted(Kernel())
    yield found
    found.world.check()
    assert found.operations.errors.text() == ""


class Listing:
    """Lists directories as the kernel does, with room for a few entries in each reply.

    The timeout of an entry without attributes is None.
    """

    def __init__(self, mounted: Mounted, room: int) -> None:
        self.operations, self._size = mounted.operations, room * SHORT_ENTRY
        self.answers: list[list[tuple[bytes, int, float | None]]] = []
        self.modes: dict[int, int] = {}
        self.remembered: Counter[int] = Counter()
        self._next = 0

    async def more(self, ino: int) -> list[tuple[bytes, int, float | None]]:
        """Return name, inode number and attribute timeout of the entries in the next reply."""
        self.answers.append([])
        for entry in await self.operations.readdir(ino, self._next, self._size):
            assert entry.next_pos > 0, "offsets are signed"
            self._next = entry.next_pos
            self.answers[-1].append((entry.name, entry.ino, entry.attr_timeout if entry.node else None))
            if entry.node:
                self.modes[entry.st_ino] = entry.st_mode
                self.remembered[entry.st_ino] += entry.name not in (b".", b"..") and entry.attr_timeout > 0
        return self.answers[-1]

    async def all(self, ino: int) -> list[tuple[bytes, int, float | None]]:
        """Return all entries."""
        self._next, self.answers = 0, []
        while await self.more(ino):
            pass
        return [entry for answer in self.answers for entry in answer]


@pytest.mark.parametrize("room", [1, 24, 1000])
async def test_a_directory_is_listed_in_as_few_replies_as_possible(mounted, room):
    files = [(b"f%d" % number, (await mounted.new(b"f%d" % number))[0]) for number in range(100)]
    listing = Listing(mounted, room)
    # the second listing fills the cache, and the third one relies on the attributes that the kernel has then
    for timeout in (KEPT, KEPT, None, None):
        assert (await listing.all(1))[2:] == [(*file, timeout) for file in files]
    assert mounted.cache._listings.take_useless(0) == [], "the kernel may use the listing"
    # the last reply is empty, which marks the end
    assert len(listing.answers) == -(-102 // room) + 1


async def test_attributes_are_repeated_only_if_the_kernel_lacks_them(mounted, autojump_clock):
    names = [b"f%d" % number for number in range(5)]
    numbers = [(await mounted.operations.mknod(1, name, REGULAR, 0, CALLER)).st_ino for name in names]
    listing = Listing(mounted, 100)

    async def repeated() -> list[int]:
        return [ino for _, ino, timeout in (await listing.all(1))[2:] if timeout is not None]

    assert await repeated() == await repeated() == numbers
    # the reply to the create had them
    await mounted.new(b"new")
    assert await repeated() == []
    await mounted.client.run(set_attributes, numbers[1], NewAttributes(mode=0o600), ROOT)
    assert await repeated() == numbers[1:2]
    mounted.cache.forget(numbers[2], mounted.cache.known(numbers[2]).lookups)
    assert await repeated() == numbers[2:3]
    await mounted.operations.rename(1, b"f3", 1, b"renamed", 0, CALLER)
    assert await repeated() == numbers[3:4]
    # dentries expire
    await trio.sleep(KEPT / 2)
    assert len(await repeated()) == 6
    assert await repeated() == []


async def test_a_directory_in_use_by_another_node_is_listed_with_its_own_lock_only(mounted):
    near, far = mounted.world.new_ino(), LOCK_GROUP * 5
    for name, ino in ((b"near", near), (b"far", far)):
        await mounted.client.run(create, 1, name, ino, REGULAR, ROOT)
    listing = Listing(mounted, 100)
    await mounted.client.lose(far)
    mounted.cache.contended(inode_request(0).start)
    with trio.fail_after(1):
        assert (await listing.all(1))[2:] == [(b"near", near, KEPT), (b"far", far, None)]
    mounted.client.grant(far)
    # a program that uses one entry probably uses more
    await mounted.operations.lookup(1, b"far", CALLER)
    await mounted.client.lose(far)
    with trio.move_on_after(0.1) as waiting:
        await listing.all(1)
    assert waiting.cancelled_caught
    mounted.client.grant(far)
    assert (await listing.all(1))[3][2] is not None


async def test_a_moved_directory_is_listed_with_its_new_parent(mounted):
    first, second, moved = [
        (await mounted.operations.mkdir(1, name, 0o755, CALLER)).st_ino for name in (b"first", b"second", b"moved")
    ]
    listing = Listing(mounted, 100)
    for parent in (first, second, first, 1):
        await mounted.operations.rename(1, b"moved", parent, b"moved", 0, CALLER)
        for _ in range(3):
            assert [ino for _, ino, _ in await listing.all(moved)] == [moved, parent]
        await mounted.operations.rename(parent, b"moved", 1, b"moved", 0, CALLER)


async def test_the_cache_of_directories_is_limited(mounted, monkeypatch):
    monkeypatch.setattr(directories, "ENTRIES_MAX", 100)
    inos = [(await mounted.operations.mkdir(1, b"d%d" % number, 0o755, CALLER)).st_ino for number in range(3)]
    names: dict[int, list[bytes]] = {ino: [] for ino in inos}
    listing = Listing(mounted, 30)
    for number in range(300):
        ino = inos[number % 3 if number < 150 else 0]
        name = b"f%d" % number
        await mounted.operations.mknod(ino, name, REGULAR, 0, CALLER)
        names[ino].append(name)
        if number % 7 == 0:
            await mounted.operations.unlink(ino, names[ino].pop(number % len(names[ino])), CALLER)
        if number % 4 == 0:
            assert [name for name, *_ in (await listing.all(ino))[2:]] == names[ino]
        cached = mounted.cache.directories._cached.values()
        assert sum(len(directory.encoded) for directory in cached) <= 100


async def test_a_listing_continues_after_the_cached_entries(mounted, monkeypatch):
    monkeypatch.setattr(directories, "ENTRIES_MAX", 100)
    names = [b"f%d" % number for number in range(150)]
    for name in names:
        await mounted.operations.mknod(1, name, REGULAR, 0, CALLER)
    listing = Listing(mounted, 30)
    for first, end in ((0, 0), (60, 100), (20, 40)):
        for name in names[first:end]:
            await mounted.operations.unlink(1, name, CALLER)
        del names[first:end]
        for _ in range(2):
            assert [name for name, *_ in (await listing.all(1))[2:]] == names


async def test_a_listing_terminates_even_if_every_entry_is_renamed(mounted):
    names = [b"f%d" % number for number in range(10)]
    for name in names:
        await mounted.new(name)
    listing, found = Listing(mounted, 3), []
    while entries := await listing.more(1):
        for name, *_ in entries:
            if name in names:
                found.append(name)
                await mounted.operations.rename(1, name, 1, b"temporary", 0, CALLER)
                await mounted.operations.rename(1, b"temporary", 1, name, 0, CALLER)
        assert len(found) <= len(names)
    assert found == names
    assert sorted(name for name, *_ in (await listing.all(1))[2:]) == names


async def test_the_kernel_opens_directories_itself_if_listings_can_be_invalidated(mounted):
    for ino in (1, tree.FIRST_INO):
        await refused(errno.ENOSYS, mounted.operations.opendir(ino, CALLER))
    names = [name for name, *_ in await Listing(mounted, 100).all(tree.FIRST_INO)]
    assert b"connection" in names
    await mounted.new()
    for ino, commits in ((1, 1), (tree.FIRST_INO, 1)):
        await mounted.operations.fsyncdir(ino)
        assert mounted.client.commits == commits


async def test_an_entry_that_does_not_fit_is_in_the_next_reply(mounted):
    await mounted.new(b"a name too long")
    await mounted.new(b"short")
    assert await mounted.operations.readdir(1, 2, SHORT_ENTRY) == []


async def test_a_damaged_inode_does_not_hide_its_name():
    mounted = Mounted(Kernel())
    (whole, _), (damaged, _) = await mounted.new(b"whole"), await mounted.new(b"damaged")
    mounted.world.store.table[fs_key(damaged, FsType.INODE)] = b"short"
    found = await Listing(mounted, 100).all(1)
    assert found[2:] == [(b"whole", whole, KEPT), (b"damaged", damaged, None)]
    assert f"item 16.{damaged}.4.0.0.0: inode: length is 5" in mounted.operations.errors.text()


async def test_an_inode_that_stat_cannot_show_does_not_hide_its_name(mounted):
    (whole, _), (damaged, _) = await mounted.new(b"whole"), await mounted.new(b"damaged")
    value = mounted.world.store.table[fs_key(damaged, FsType.INODE)]
    mounted.world.store.table[fs_key(damaged, FsType.INODE)] = b"\xff" * 8 + value[8:]
    found = await Listing(mounted, 100).all(1)
    assert found[2:] == [(b"whole", whole, KEPT), (b"damaged", damaged, None)]
    mounted.world.store.table[fs_key(damaged, FsType.INODE)] = value


@pytest.mark.parametrize("name", [b"a/b", b"a\0b", b".", b".."])
async def test_an_invalid_name_does_not_hide_other_entries(name):
    mounted = Mounted(Kernel())
    table = mounted.world.store.table
    await mounted.new(b"damaged")
    for key in [key for key, value in table.items() if value.endswith(b"damaged")]:
        table[key] = table[key].removesuffix(b"damaged") + name
    whole, _ = await mounted.new(b"whole")
    found = await Listing(mounted, 100).all(1)
    assert found[2:] == [(b"whole", whole, KEPT)]
    assert f"entry {name!r} of directory 1: the name is invalid" in mounted.operations.errors.text()


async def test_an_entry_at_an_invalid_position_does_not_hide_others():
    mounted = Mounted(Kernel())
    store = mounted.world.store
    whole, _ = await mounted.new(b"whole")
    await mounted.new(b"damaged")
    (old,) = [key for key, value in store.unlocked(*fs_range(1, FsType.READDIR)) if value.endswith(b"damaged")]
    store.table[fs_key(1, FsType.READDIR, 2**63)] = store.table.pop(old)
    store.keys[:] = sorted(store.table)
    found = await Listing(mounted, 100).all(1)
    assert found[2:] == [(b"whole", whole, KEPT)]
    assert "entry b'damaged' of directory 1: its position 9223372036854775808 is out of range" in (
        mounted.operations.errors.text()
    )


@pytest.mark.parametrize("error", [RootsNeeded(), StaleBlockError("block 5")])
async def test_inodes_below_stale_roots_are_not_reported_as_damaged(mounted, monkeypatch, error):
    ino, _ = await mounted.new()
    items = mounted.world.reader()
    stored = items.lookup

    def lookup(key):
        if key == fs_key(ino, FsType.INODE):
            raise error
        return stored(key)

    items.lookup = lookup
    monkeypatch.setattr(mounted.world, "reader", lambda: items)
    # a reader under a lock gets the error, and retries
    await refused(error.errno, Listing(mounted, 100).all(1))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
async def test_listings_are_current_after_any_sequence_of_changes(mounted, autojump_clock, seed):
    choose = random.Random(seed)
    listing = Listing(mounted, choose.choice((3, 24, 100)))
    names: dict[bytes, int] = {}
    for number in range(150):
        kind = choose.choice(("create", "unlink", "chmod", "elsewhere", "wait", "list", "list", "list", "list"))
        name = choose.choice(sorted(names)) if names else b""
        if kind == "create":
            inode = await mounted.client.run(create, 1, b"f%d" % number, mounted.world.new_ino(), REGULAR, ROOT)
            names[b"f%d" % number] = inode.ino
        elif kind == "unlink" and name:
            await mounted.client.run(unlink, 1, name)
            del names[name]
        elif kind == "chmod" and name:
            await mounted.client.run(set_attributes, names[name], NewAttributes(mode=number), ROOT)
        elif kind == "elsewhere" and name:
            ino = choose.choice((1, names[name]))
            await mounted.client.lose(ino)
            mounted.other_mount(set_attributes, names[name], NewAttributes(mode=0o1000 + number), ROOT)
            mounted.client.grant(ino)
        elif kind == "wait":
            await trio.sleep(choose.choice((1, CONTENDED)))
        else:
            found = (await listing.all(1))[2:]
            assert [(name, ino) for name, ino, _ in found] == list(names.items())
            if mounted.cache.keeps_dentries(1, mounted.client.generation(1)):
                for ino in names.values():
                    assert listing.modes[ino] == mounted.world.inode(ino).mode
            else:
                # the kernel requests each name when it is used
                assert not any(timeout for *_, timeout in found)
    await mounted.operations.forget(list(listing.remembered.items()))


async def test_each_reply_has_the_posix_size_of_a_symbolic_link(mounted):
    operations = mounted.operations
    made = await operations.symlink(1, b"link", b"target", CALLER)
    replies = [
        made,
        await operations.lookup(1, b"link", CALLER),
        await operations.getattr(made.st_ino, CALLER),
        await operations.setattr(made.st_ino, CALLER, uid=5),
        await operations.link(made.st_ino, 1, b"second", CALLER),
        *await operations.readdir(1, 2),
    ]
    assert [reply.st_size for reply in replies] == [len(b"target")] * 7
    assert mounted.world.inode(made.st_ino).size == len(b"target\0")
