"""Nobody acknowledges or builds on a block that can be read, but is not yet durable."""

import errno
import os
from collections.abc import Callable

import pytest

from scoutfs.storage.backup import Backup
from scoutfs.storage.volume import SUPER_OFFSET
from tests.memory import PAGE
from tests.world import steps
from tests.world.machine import Machine
from tests.world.storage import DATA, META
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated


def after_next_superblock(world: World, path: str, action: Callable[[], object]) -> list[bytes]:
    """Call a function once the next superblock can be read; return a list of the superblocks that are written later.

    If its writeback has failed, a page cache in the target returns that block, but only a later write makes it durable.
    """
    write = world.storage.write
    pending = [action]
    later: list[bytes] = []

    def write_and_act(to: str, offset: int, data: bytes, is_durable: bool) -> None:
        write(to, offset, data, is_durable)
        if (to, offset) == (path, SUPER_OFFSET):
            if pending:
                pending.pop()()
            else:
                later.append(data)

    world.storage.write = write_and_act
    return later


def fail() -> None:
    raise OSError(errno.EIO, "writeback has failed")


def start_fsync(host: Machine, observe: Callable[[], object]):
    """Start an fsync of "file", whose result is what `observe` returns immediately afterwards."""

    def sync(calls: SystemCalls) -> object:
        with calls.opened("file", os.O_RDONLY) as file:
            calls.fsync(file)
            return observe()

    return host.start(sync)


def write_on_quiet_volume(world: World, host: Machine) -> None:
    steps.write(host, "first")
    world.sleep(15)
    host.run(SystemCalls.write_file, "file", b"data")


@simulated
def test_new_server_rewrites_superblock_and_backup_before_it_acknowledges_a_resent_commit(world: World) -> None:
    leader, writer, _ = steps.start(world, 3)
    write_on_quiet_volume(world, writer)
    later = after_next_superblock(world, META, lambda: leader.kill("scoutfs-member"))

    def observe() -> tuple[bytes, bytes, list[bytes]]:
        volume = world.volume()
        return volume.meta.read(SUPER_OFFSET, PAGE), Backup.find(volume.meta, volume.fsid).page.super_block, later[-1:]

    super_block, backup, rewritten = start_fsync(writer, observe).result(steps.DEADLINE)
    assert rewritten == [super_block]
    assert backup == super_block


@simulated
def test_new_server_rewrites_the_superblock_before_it_advances_the_generation(world: World) -> None:
    [host] = steps.start(world, 1)
    steps.reboot(host)
    log = world.storage.start_log()
    steps.mount_all(host)
    writes = [entry for entry in log if getattr(entry, "offset", None) == SUPER_OFFSET]
    assert [(write.device, write.durable) for write in writes[:2]] == [("meta", True), ("data", True)]


@simulated
def test_retry_of_a_failed_step_writes_the_data_superblock_again(world: World) -> None:
    [host] = steps.start(world, 1)
    world.sleep(15)
    steps.write(host, "file")
    later = after_next_superblock(world, DATA, fail)
    world.sleep(60)
    assert later == [world.storage.images[DATA].read(SUPER_OFFSET, PAGE)]


@pytest.mark.parametrize("slow_flush", [1, 2])
@simulated
def test_fsync_awaits_the_commit_of_its_own_server_after_a_reconnect(world: World, slow_flush: int) -> None:
    [host] = steps.start(world, 1)
    write_on_quiet_volume(world, host)
    flush = host.adapter.flush
    flushed: list[int] = []
    log = world.storage.start_log()

    def flush_slowly(fd: int) -> None:
        is_server = world.scheduler.current.process.name == "scoutfs-member"
        if is_server and len(flushed) + 1 == slow_flush:
            world.network.reset_connections()
            world.sleep(0.5)
        flush(fd)
        if is_server:
            flushed.append(fd)

    host.adapter.flush = flush_slowly
    flushes, entries = start_fsync(host, lambda: (len(flushed), list(log))).result(steps.DEADLINE)
    assert flushes == 2, "one before the superblock, and one after it"
    blocks = [(entry.device, entry.offset) for entry in entries if len(getattr(entry, "data", b"")) > PAGE]
    assert len(blocks) == len(set(blocks)), "the blocks of a commit that succeeds are not written again"


@pytest.mark.parametrize("is_recovering", [False, True])
@simulated
def test_own_node_rewrites_the_blocks_that_a_failed_flush_has_lost(world: World, is_recovering: bool) -> None:
    leader, other, late = steps.start(world, 1, 2, options="")
    shells = {host: host.shell() for host in (leader, other)}
    for host in shells:
        host.run(SystemCalls.mkdir, f"dir{host.nr}")
    for host in shells:
        steps.write(host, f"dir{host.nr}/file")
    world.sleep(3)
    files = {host: shell.call("open", f"dir{host.nr}/file", os.O_RDWR) for host, shell in shells.items()}
    data = b"N" * 400_000
    for host, shell in shells.items():
        shell.call("write", files[host], 0, data)
    if is_recovering:
        late.pause()
        leader.kill("scoutfs-member")
        world.wait_until(lambda: not leader.inside.client.connected, "the end of the server", interval=0.001)
        world.wait_until(lambda: all(host.inside.client.connected for host in shells), "a server", interval=0.01)
        world.sleep(0.2)
    adapter = leader.adapter
    flush = adapter.flush

    def fail_slowly(fd: int) -> None:
        adapter.flush = flush
        world.sleep(0.05)
        adapter.failing.add((META, "flush"))
        try:
            flush(fd)
        finally:
            adapter.failing.clear()

    adapter.flush = fail_slowly
    shells[other].start("fsync", files[other])
    world.wait_until(lambda: adapter.flush is flush, "the flush for the other node", interval=0.001)
    began = world.now
    shells[leader].call("fsync", files[leader])
    assert world.now < began + 5, "it does not wait for the paused node"
    assert adapter.failures
    for host in world.hosts:
        host.power_off()
    world.heal()
    steps.mount_all(leader, other, late)
    reader = other.shell()
    assert reader.call("read", reader.call("open", f"dir{leader.nr}/file", os.O_RDONLY), 0, len(data)) == data


@simulated
def test_commit_that_a_new_own_server_declines_does_not_wait_for_lock_recovery(world: World) -> None:
    leader, dead = steps.start(world, 1, 1, options="", can_fence=False)
    flush = leader.adapter.flush

    def fail_once(fd: int) -> None:
        if world.scheduler.current.process.name == "scoutfs-member":
            leader.adapter.flush = flush
            fail()
        flush(fd)

    steps.write(leader, "file")
    world.sleep(2)
    leader.adapter.flush = fail_once
    write_on_quiet_volume(world, leader)
    dead.power_off()
    leader.adapter.delay_next("write", META, 0.05, "mount.scoutfs")
    syncing = start_fsync(leader, lambda: None)
    world.sleep(0.02)
    leader.kill("scoutfs-member")
    syncing.result(20)
