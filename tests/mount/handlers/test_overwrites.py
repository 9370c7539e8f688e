"""Overwrites that leave the inode unchanged.  The clock of file times stands still here, unless a test advances it."""

import errno
import os
import random
import stat
import time

import pytest

from scoutfs.client.connection import client
from scoutfs.client.volume.attempts import KERNEL_CLOCK
from scoutfs.files.caller import ROOT
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.quota import add_rule
from scoutfs.files.quota_rules import parse_rule
from scoutfs.format.net import EXTENSIONS, GreetingFlag
from tests.mount.handlers.test_prefetch import NEXT, REQUEST, SIZE, begin_prefetch
from tests.mount.requests import Failed, caller
from tests.world.machine import Machine
from tests.world.operations import Operations
from tests.world.system_calls import run
from tests.world.test_intent_log import after_a_crash, contents
from tests.world.test_parcels import commit, reported_version, started
from tests.world.world import World, simulated


def block(character: bytes) -> bytes:
    return character * BLOCK_SIZE


class Image:
    """A committed file, which a program has open for writing."""

    def __init__(self, host: Machine, data: bytes = block(b"o") * 4, mode: int = 0o666) -> None:
        clock = time.clock_gettime_ns  # the scenario runs in a process of its own
        self.now = clock(KERNEL_CLOCK)
        time.clock_gettime_ns = lambda which: self.now if which == KERNEL_CLOCK else clock(which)
        self.node = Operations(host)
        self.ino = self.node.make(b"file", data, mode=stat.S_IFREG | mode)
        commit(self.node)
        self.shell = host.shell()
        self.file = self.shell.call("open", "file", os.O_WRONLY)

    def write(self, offset: int, data: bytes) -> bool:
        """Write; return True if that has left the inode unchanged."""
        before = self.node.inode(self.ino)
        self.shell.call("write", self.file, offset, data)
        return self.node.inode(self.ino) == before

    def begin_repeats(self) -> None:
        assert [self.write(0, block(b"1")) for _ in range(3)][-1]


@simulated
def test_an_overwrite_in_a_later_tick_changes_the_times(world: World) -> None:
    image = Image(*world.start(1))
    image.begin_repeats()
    image.now += 1
    assert not image.write(0, block(b"2"))
    assert image.node.inode(image.ino).mtime == image.now
    assert image.write(BLOCK_SIZE, block(b"3") * 2)
    assert image.node.contents(image.ino) == block(b"2") + block(b"3") * 2 + block(b"o")


@pytest.mark.parametrize("after", ["record", "commit"])
@simulated
def test_fsync_makes_an_overwrite_durable(world: World, after: str) -> None:
    image = Image(started(world, 1)[1])
    image.begin_repeats()
    if after == "record":
        image.shell.call("fsync", image.file)
    else:
        commit(image.node)
    image.write(0, block(b"2"))
    image.shell.call("fsync", image.file)
    assert contents(after_a_crash(world), image.ino).startswith(block(b"2"))


@simulated
def test_a_reported_version_is_not_overwritten(world: World) -> None:
    image = Image(*world.start(1))
    image.begin_repeats()
    version = reported_version(image.node, image.ino)
    image.write(0, block(b"2"))
    assert after_a_crash(world).inode(image.ino).data_version > version


@simulated
def test_an_overwrite_of_new_blocks_allows_none_of_old_ones(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "EXTENSIONS", EXTENSIONS & ~GreetingFlag.OPEN_VERSIONS)
    image = Image(*world.start(1))
    version = reported_version(image.node, image.ino)
    for _ in range(3):
        image.write(4 * BLOCK_SIZE, block(b"1"))
    image.write(0, block(b"2"))
    assert after_a_crash(world).inode(image.ino).data_version > version


@simulated
def test_an_overwrite_by_a_user_clears_the_set_id_bits_that_root_has_kept(world: World) -> None:
    [host] = world.start(1)
    image = Image(host, mode=0o4777)
    for _ in range(3):
        image.write(0, block(b"1"))
    host.run(lambda calls: run(calls.mount.connection.write(image.file.handle, 0, block(b"2"), who=caller(1000))))
    assert not image.node.inode(image.ino).mode & stat.S_ISUID


@simulated
def test_an_overwrite_after_a_change_of_the_inode_clears_the_capabilities(world: World) -> None:
    image = Image(*world.start(1))
    image.begin_repeats()
    image.shell.call("xattr", image.file.inode, "setxattr", b"security.capability", bytes([0, 0, 0, 2]) + bytes(16))
    image.write(0, block(b"2"))
    with pytest.raises(Failed, check=lambda failed: failed.errno == errno.ENODATA):
        image.shell.call("xattr", image.file.inode, "getxattr", b"security.capability")


@simulated
def test_a_repeat_is_checked_against_the_quotas(world: World) -> None:
    image = Image(*world.start(1))
    image.shell.call("xattr", image.file.inode, "setxattr", b"scoutfs.totl.used.7.8.9", b"100")
    image.begin_repeats()
    image.node.run(add_rule, parse_rule("1 7,L,- 8,L,- 9,L,- D 1 -"), ROOT)
    with pytest.raises(Failed, check=lambda failed: failed.errno == errno.EDQUOT):
        image.write(0, block(b"2"))


@simulated
def test_a_repeat_voids_prefetched_data(world: World) -> None:
    [host] = world.start(1)
    image = Image(host, b"o" * SIZE)
    image.begin_repeats()
    reader = host.shell()
    file = begin_prefetch(reader, "file")
    world.wait_until(lambda: not host.inside.files.dirty_data._transfers._reads, "the end of the prefetch")
    assert image.write(NEXT, block(b"2"))
    assert reader.call("read", file, NEXT, REQUEST).startswith(block(b"2"))


@simulated
def test_all_nodes_and_a_replay_see_what_was_written_last(world: World) -> None:
    _, host, other = started(world)
    image = Image(host, b"")
    reader = other.shell()
    opened = reader.call("open", "file", os.O_RDONLY | os.O_DIRECT)
    model = bytearray()
    repeats = 0
    choices = random.Random(world.scheduler.random.random())
    for _ in range(300):
        start = choices.randrange(8) * BLOCK_SIZE + choices.choice([0] * 9 + [100])
        end = start + choices.choice((1, 1, 2)) * BLOCK_SIZE
        match choices.choice(["write"] * 24 + ["punch_hole", "preallocate", "truncate", "fsync", "read"]):
            case "write":
                model[:] = model.ljust(end, b"\0")
                model[start:end] = choices.randbytes(end - start)
                repeats += image.write(start, bytes(model[start:end]))
            case "punch_hole":
                image.shell.call("punch_hole", image.file, start, end)
                model[start:end] = bytes(len(model[start:end]))
            case "preallocate":
                image.shell.call("preallocate", image.file, start, end - start)
                model[:] = model.ljust(image.shell.call("size", "file"), b"\0")
            case "truncate":
                image.shell.call("truncate", image.file, end + 50)
                model[:] = model[: end + 50].ljust(end + 50, b"\0")
            case "fsync":
                image.shell.call("fsync", image.file, data_only=choices.random() < 0.5)
                assert contents(after_a_crash(world), image.ino) == model
            case "read":
                assert reader.call("read", opened, 0, 16 * BLOCK_SIZE) == model
        assert image.node.contents(image.ino) == model
    assert repeats > 10
    world.check()
