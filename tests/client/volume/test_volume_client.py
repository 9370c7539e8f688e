"""Mounts that change one volume through a server, and through other servers after a failover."""

from __future__ import annotations

import mmap
import threading
from pathlib import Path
from unittest import mock

import pytest
import trio

from scoutfs.client.background.worker import ORPHAN_SCAN_DEFAULT_MS
from scoutfs.client.volume.held_locks import NoKernel, RevokedLock
from scoutfs.client.volume.transactions import COMMIT_INTERVAL
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.acl import remove_attribute, set_attribute
from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.files.data.extent_map import read_map
from scoutfs.files.data.move_blocks import Move, move_blocks
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.inode import read_inode
from scoutfs.files.namespace.linking import link, unlink
from scoutfs.files.namespace.rename import Names
from scoutfs.files.store import inode_request
from scoutfs.format.net import Command
from scoutfs.format.payloads import LockMode
from scoutfs.metadata.snapshot import Roots
from scoutfs.network.session import PeerRequest
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.storage import Device
from tests.client.cluster import Mount, mounted


async def test_a_node_reads_the_writes_of_another(tmp_path: Path) -> None:
    async with mounted(tmp_path) as cluster:
        one, other = cluster.mounts
        ino = await one.make(b"file", b"contents" * 2000)
        assert await other.lookup(b"file") == ino
        assert await other.contents(ino) == b"contents" * 2000
        await other.write(ino, None, b"more")
        assert await one.contents(ino) == b"contents" * 2000 + b"more"
        assert await one.names() == await other.names() == [b"file"]
        await cluster.leave()
        assert cluster.errors() == []
    assert cluster.problems() == []


async def test_write_back_during_a_revocation_is_visible_to_the_next_holder(tmp_path: Path) -> None:
    class Kernel(NoKernel):
        """Kernel with a change that it has not reported yet, like a dirty page of a mapping."""

        async def give_up(self, lock: RevokedLock) -> None:
            if lock.old_mode == LockMode.WRITE and lock.serves(inode_request(ino >> 10, LockMode.WRITE)):
                await lock.run(set_attributes, ino, NewAttributes(mode=0o604), ROOT)

    async with mounted(tmp_path) as cluster:
        one, other = cluster.mounts
        ino = await one.make(b"file")
        one.files.serve_kernel(Kernel())
        assert (await other.inode(ino)).mode & 0o777 == 0o604


async def test_items_from_before_a_revocation_do_not_hide_later_changes(tmp_path: Path) -> None:
    """New roots replace committed items too, but not if the node commits while it fetches them."""
    async with mounted(tmp_path) as cluster:
        one, other = cluster.mounts
        ino = await one.make(b"file")
        await other.files.run(set_attributes, ino, NewAttributes(mode=0o604), ROOT)
        fetch = one.files._roots._fetch

        async def fetch_beside_a_commit() -> Roots:
            await one.files.transactions.wait_open()
            await one.files.transactions.commit()
            return await fetch()

        one.files._roots._fetch = fetch_beside_a_commit
        assert (await one.inode(ino)).mode & 0o777 == 0o604


async def test_operations_that_need_not_wait_do_not_suspend(tmp_path: Path) -> None:
    async with mounted(tmp_path) as cluster:
        one, other = (mount.files for mount in cluster.mounts)
        ino = await cluster.mounts[0].make(b"file", b"contents")
        # a write may use so much of the mount's share of a small volume that a commit is due
        await one.sync()
        await one.transactions.wait_open()
        lock = inode_request(ino >> 10, LockMode.READ)
        private, public = NewAttributes(mode=0o600), NewAttributes(mode=0o644)

        def mode(files: VolumeClient) -> int:
            """Return the mode without blocking.  Raises WouldBlock."""
            with mock.patch.object(files, "locked", side_effect=trio.WouldBlock), pytest.raises(StopIteration) as end:
                files.ask(lock, read_inode, ino, 2).send(None)
            return end.value.value.mode & 0o777

        assert one.try_run(set_attributes, ino, private, ROOT).mode & 0o777 == mode(one) == 0o600
        for needs_a_lock in (
            lambda: mode(other),
            lambda: other.try_run(set_attributes, ino, public, ROOT),
        ):
            with pytest.raises(trio.WouldBlock):
                needs_a_lock()
        await cluster.mounts[1].inode(ino)
        assert mode(other) == mode(one) == 0o600
        with pytest.raises(trio.WouldBlock):
            one.try_run(set_attributes, ino, public, ROOT)
        assert (await one.run(set_attributes, ino, public, ROOT)).mode & 0o777 == mode(one) == 0o644
        with pytest.raises(trio.WouldBlock):
            mode(other)
        async with one.transactions._mutex.lock():
            with pytest.raises(trio.WouldBlock):
                mode(one)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(one.sync)
            while one.transactions.is_open:
                await trio.sleep(0)
            with pytest.raises(trio.WouldBlock):
                one.try_run(set_attributes, ino, private, ROOT)
        assert mode(one) == 0o644
        await cluster.leave()
        assert cluster.errors() == []
    assert cluster.problems() == []


async def test_a_sync_without_changes_does_not_commit(tmp_path: Path) -> None:
    async with mounted(tmp_path) as cluster:
        mount = cluster.mounts[0]
        ino = await mount.make(b"file", b"x" * 8192)
        await mount.files.sync()
        commits = mount.files.transactions.commits
        for _ in range(20):
            await mount.files.transactions.wait_open()
            await mount.files.sync()
        # a commit may have been due in any case
        assert mount.files.transactions.commits <= commits + 1
        for _ in range(3):
            await mount.write(ino, 0, b"y" * 4096)
            before = mount.files.transactions.commits
            await mount.files.sync()
            assert mount.files.transactions.commits > before
        await cluster.leave()
        assert cluster.errors() == []
    assert cluster.problems() == []


@pytest.mark.parametrize("has_changes", [False, True])
async def test_only_a_commit_with_changes_needs_its_response(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_changes: bool
) -> None:
    async with mounted(tmp_path) as cluster:
        mount, sent = cluster.mounts[1], trio.Event()
        transactions = mount.files.transactions

        async def never_answered(*_: object) -> None:
            sent.set()
            await trio.sleep_forever()

        await transactions.wait_open()
        if has_changes:
            await mount.make(b"file")
        monkeypatch.setattr(transactions._server, "ask", never_answered)
        transactions.want_commit()
        await sent.wait()
        assert transactions.has_nothing_to_lose != has_changes


async def test_fsync_commits_only_changed_inodes(tmp_path: Path) -> None:
    async with mounted(tmp_path) as cluster:
        mount = cluster.mounts[0]
        files, top = mount.files, 1
        file, other = await mount.make(b"file", b"x"), await mount.make(b"other", b"x")
        await files.sync()

        async def commits(ino: int) -> bool:
            await files.transactions.wait_open()
            before = files.transactions.commits
            await files.sync(ino)
            return files.transactions.commits > before

        assert not await commits(file)
        for change in (
            lambda: mount.write(file, 0, b"y"),
            lambda: files.run(set_attributes, file, NewAttributes(mode=0o600), ROOT),
            lambda: files.run(set_attribute, file, b"user.a", b"v", ROOT),
            lambda: files.rename(Names(top, b"file", top, b"renamed"), 0),
            lambda: files.run(link, file, top, b"second"),
            lambda: files.run(unlink, top, b"second"),
        ):
            await change()
            assert not await commits(other)
            assert await commits(file)
        await mount.make(b"new", b"")
        assert await commits(top)
        await cluster.leave()
        assert cluster.errors() == []


async def test_blocks_are_not_reused_while_they_are_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with mounted(tmp_path) as cluster:
        mount = cluster.mounts[0]
        files, read_into = mount.files, Device.read_into
        ino = await mount.make(b"file", b"x" * 4096)
        await files.sync()
        begun, go_on = threading.Event(), threading.Event()

        def slow(device: Device, offset: int, buffer: memoryview) -> None:
            begun.set()
            assert go_on.wait(30)
            read_into(device, offset, buffer)

        async def read() -> None:
            async with files.locked(inode_request(ino >> 10, LockMode.READ)) as held:
                found = await held.ask(read_map, ino, files.total_data_blocks, 0, 0)
                await held.read_blocks(found.pieces(0, 0), memoryview(mmap.mmap(-1, 4096)))

        monkeypatch.setattr(Device, "read_into", slow)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await trio.to_thread.run_sync(begun.wait)
            await files.run(set_size, ino, 0, ROOT)
            assert await files.run(finish_truncate, ino)
            with trio.move_on_after(0.5) as scope:
                await files.sync()
            go_on.set()
            assert scope.cancelled_caught
        await files.sync()


async def test_blocks_freed_during_a_read_are_not_returned(tmp_path: Path) -> None:
    """Data that was only in memory is never written, and the device has other data in its blocks."""
    async with mounted(tmp_path) as cluster:
        mount = cluster.mounts[0]
        files = mount.files
        one, other = await mount.make(b"one", b"x" * 8192), await mount.make(b"other", b"y" * 8192)

        async def contents(ino: int, truncated: int) -> bytes | None:
            """Read a file; a file is truncated as soon as its extents are known."""
            buffer = mmap.mmap(-1, 8192)
            async with files.locked(inode_request(ino >> 10, LockMode.READ)) as held:
                found = await held.ask(read_map, ino, files.total_data_blocks, 0, 1)
                await files.run(set_size, truncated, 4096, ROOT)
                await files.run(finish_truncate, truncated)
                return buffer[:] if await held.read_blocks(found.pieces(0, 1), memoryview(buffer)) else None

        assert await contents(other, truncated=one) == b"y" * 8192
        assert await contents(other, truncated=other) is None
        await cluster.leave()
        assert cluster.errors() == []


async def test_blocks_moved_during_a_read_are_not_returned(tmp_path: Path) -> None:
    """The other file may have overwritten them by the time that the device is read."""
    async with mounted(tmp_path) as cluster:
        mount = cluster.mounts[0]
        files = mount.files
        source, target = await mount.make(b"source", b"x" * 4096), await mount.make(b"target", b"")
        async with files.locked(inode_request(source >> 10, LockMode.READ)) as held:
            found = await held.ask(read_map, source, files.total_data_blocks, 0, 0)
            await files.run(move_blocks, Move(source, 0, 4096, target, 0))
            assert not await held.read_blocks(found.pieces(0, 0), memoryview(mmap.mmap(-1, 4096)))
        await cluster.leave()
        assert cluster.errors() == []


async def test_concurrent_writes_of_the_same_files(tmp_path: Path) -> None:
    """Spec 05 §9.2: appends do not overlap, and each name exists once."""
    async with mounted(tmp_path, 3) as cluster:
        ino = await cluster.mounts[0].make(b"shared")

        async def work(mount: Mount) -> None:
            for number in range(15):
                await mount.write(ino, None, bytes([mount.slot + 1]) * 1000)
                await mount.make(b"%d of %d" % (number, mount.slot), b"x" * 10)

        async with trio.open_nursery() as nursery:
            for mount in cluster.mounts:
                nursery.start_soon(work, mount)
        for mount in cluster.mounts:
            contents = await mount.contents(ino)
            blocks = [contents[start : start + 1000] for start in range(0, len(contents), 1000)]
            assert sorted(block[0] for block in blocks) == sorted([1, 2, 3] * 15)
            assert all(len(set(block)) == 1 for block in blocks)
            assert sorted(await mount.names()) == sorted(
                [b"shared", *(b"%d of %d" % (number, slot) for number in range(15) for slot in range(3))]
            )
        await cluster.leave()
        assert cluster.errors() == []
    assert cluster.problems() == []


async def test_operations_continue_during_a_failover(tmp_path: Path) -> None:
    async with mounted(tmp_path, 3) as cluster:
        done = dict.fromkeys(range(3), 0)
        working = True

        async def work(mount: Mount) -> None:
            while working:
                name = b"%d of %d" % (done[mount.slot], mount.slot)
                ino = await mount.make(name, b"x" * 6000)
                other = cluster.mounts[(mount.slot + 1) % 3]
                assert await other.lookup(name) == ino
                assert await other.contents(ino) == b"x" * 6000
                done[mount.slot] += 1

        async def until_all_went_on() -> None:
            before = dict(done)
            while any(done[slot] < before[slot] + 2 for slot in done):
                await trio.sleep(0.01)

        async with trio.open_nursery() as nursery:
            for mount in cluster.mounts:
                nursery.start_soon(work, mount)
            await until_all_went_on()
            for leader in (1, 2, 0):
                await cluster.stop()
                await trio.sleep(0.1)  # without a server
                await cluster.elect(leader)
                await until_all_went_on()
            working = False
        names = {b"%d of %d" % (number, slot) for slot, count in done.items() for number in range(count)}
        for mount in cluster.mounts:
            assert set(await mount.names()) == names
        await cluster.leave()
        assert cluster.errors() == []
    assert cluster.problems() == []


async def until_gone(mount: Mount, ino: int) -> None:
    while await mount.inode(ino) is not None:
        await trio.sleep(0.05)


async def test_a_file_is_deleted_by_its_last_user(tmp_path: Path) -> None:
    """Spec 05 §9.2, 14 to 17."""
    async with mounted(tmp_path) as cluster:
        one, other = cluster.mounts
        ino = await one.make(b"file", b"contents")
        other.files.keep_inode(ino)
        await one.remove(b"file")
        assert await other.lookup(b"file") is None
        assert not await one.background.deletions.delete(ino)
        assert await other.contents(ino) == b"contents"
        other.files.drop_inode(ino, unlinked=True)
        await until_gone(one, ino)
        ino = await one.make(b"another")
        one.files.keep_inode(ino)
        await one.remove(b"another")
        assert not await other.background.deletions.delete(ino)
        assert not await one.background.deletions.delete(ino)
        one.files.drop_inode(ino, unlinked=True)
        await until_gone(other, ino)
        await cluster.leave()
        assert cluster.errors() == []
    assert cluster.problems() == []


async def test_a_paused_node_does_not_block_access_to_neighbours_of_a_deleted_file(tmp_path: Path) -> None:
    """The mount is paused and no lock of it is needed; but a deletion needs to know its inodes in use."""
    async with mounted(tmp_path, 3) as cluster:
        one, other, paused = cluster.mounts
        ino = await one.make(b"file")
        neighbour = await one.make(b"neighbour")
        asked, answer = trio.Event(), paused.files.asked

        def pause(request: PeerRequest) -> bytes | None:
            if request.command is Command.OPEN_INO_MAP:
                asked.set()
                return None
            return answer(request)

        paused.files.asked = pause  # type: ignore[method-assign]
        await one.remove(b"file")
        await asked.wait()
        assert await other.inode(neighbour) is not None
        assert await one.inode(ino) is not None
        paused.files.asked = answer  # type: ignore[method-assign]


async def test_the_last_unlinked_files_are_deleted_before_a_node_leaves(tmp_path: Path) -> None:
    async with mounted(tmp_path) as cluster:
        one, other = cluster.mounts
        inos = [await one.make(b"file%d" % number) for number in range(3)]
        for number, ino in enumerate(inos):
            one.files.keep_inode(ino)
            await one.remove(b"file%d" % number)
        for ino in inos:
            one.files.drop_inode(ino, unlinked=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(one.files.leave, lambda text: None)
            for ino in inos:
                await until_gone(other, ino)
            nursery.start_soon(other.files.leave, lambda text: None)
        assert cluster.errors() == []
    assert cluster.problems() == []


async def test_blocks_of_a_file_that_another_node_unlinked_are_freed_within_seconds(tmp_path: Path) -> None:
    """On a quiet volume, there may be no merge for days."""
    async with mounted(tmp_path) as cluster:
        one, other = cluster.mounts
        ino = await one.make(b"file", b"contents")
        other.files.keep_inode(ino)
        await one.remove(b"file")
        assert not await one.background.deletions.delete(ino)
        other.files.drop_inode(ino, unlinked=False)
        with trio.fail_after(2 * ORPHAN_SCAN_DEFAULT_MS / 1000):
            # the other mount must keep its lock, as on a quiet volume
            await until_gone(one, ino)
        await cluster.leave()
        assert cluster.errors() == []
    assert cluster.problems() == []


async def test_orphans_of_a_dead_node_are_found_after_a_merge(tmp_path: Path) -> None:
    async with mounted(tmp_path, 3) as cluster:
        one, other, third = cluster.mounts
        ino = await one.make(b"file", b"contents")
        other.files.keep_inode(ino)
        await third.remove(b"file")
        other.files.drop_inode(ino, unlinked=False)  # as if the mount did not know of the unlink
        await third.make(b"in the log of the third", b"x")
        await third.files.leave(lambda text: None)
        one.files.transactions.want_commit()  # the next transaction begins the merge of the third mount's log tree
        await until_gone(other, ino)
        assert await one.lookup(b"in the log of the third") is not None
        async with trio.open_nursery() as nursery:
            for mount in (one, other):
                nursery.start_soon(mount.files.leave, lambda text: None)
        assert cluster.errors() == []
    assert cluster.problems() == []


async def test_other_nodes_continue_when_the_leader_dies(tmp_path: Path) -> None:
    """Spec 05 §8: committed changes stay, and no other mount has seen the rest."""
    async with mounted(tmp_path, 3) as cluster:
        dead, one, other = cluster.mounts
        kept = await dead.make(b"kept", b"committed")
        for _ in range(5):
            # the mount gets its share of the data blocks first: otherwise it would commit early to get more
            await dead.files.transactions.commit()
            await dead.files.transactions.wait_open()
        await dead.make(b"lost", b"not committed")
        dead.client.abandon()
        await cluster.kill(record=False)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.elect, 1)
            while one.server.status is ServerStatus.DOWN or not one.server_fences():
                await trio.sleep(0.01)
            assert one.server_fences() == [dead.rid]
            one.server.answer_fence(dead.rid, "fenced")
        assert await one.lookup(b"lost") is None
        assert await other.contents(kept) == b"committed"
        await other.make(b"new", b"x")
        assert sorted(await one.names()) == [b"kept", b"new"]
        with pytest.raises(ScoutfsError):
            await dead.make(b"more")
        async with trio.open_nursery() as nursery:
            for mount in (one, other):
                nursery.start_soon(mount.files.leave, lambda text: None)
        assert one.log.errors == other.log.errors == []
    assert cluster.problems() == []


async def test_an_attribute_removed_by_another_node_leaves_the_index(tmp_path: Path) -> None:
    """The deletion must be newer than the item, even if transaction and index lock of the mount are old."""
    name = b"scoutfs.indx.1.7"
    async with mounted(tmp_path) as cluster:
        one, other = cluster.mounts
        mine = await other.make(b"mine")
        await other.files.run(set_attribute, mine, name, b"", ROOT)
        for number in range(3):
            # each commit opens a newer transaction
            await one.make(b"%d" % number)
            await one.files.sync()
        theirs = await one.make(b"theirs")
        await one.files.run(set_attribute, theirs, name, b"", ROOT)
        await other.files.run(remove_attribute, theirs, name, ROOT)
        await cluster.leave()
    assert cluster.problems() == []


async def test_many_changes_are_committed_early(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scoutfs.client.volume.attempts.MANY_ITEMS", 100)
    async with mounted(tmp_path, 1) as cluster:
        mount = cluster.mounts[0]
        begun, before = trio.current_time(), mount.files.transactions.commits
        for number in range(100):
            await mount.make(b"%d" % number)
            await trio.lowlevel.checkpoint()
        commits = mount.files.transactions.commits - before
        # a file needs about seven items
        assert 4 <= commits - (trio.current_time() - begun) // COMMIT_INTERVAL <= 10
        await cluster.leave()
    assert cluster.problems() == []
