"""Requests that change files, called through the dispatcher, on a volume in memory."""

import errno
import os
import signal
import stat
import subprocess
from collections.abc import Iterator
from types import SimpleNamespace
from unittest import mock

import pytest
import trio

from scoutfs.files.acl import remove_attribute, set_attribute
from scoutfs.files.attr_x import NewAttrX, set_attr_x
from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT, Capability
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.data.writing import RUNS_MAX, write
from scoutfs.files.errors import NoSpace
from scoutfs.files.namespace.create import create
from scoutfs.files.namespace.deletion import delete_some
from scoutfs.files.namespace.linking import unlink
from scoutfs.files.namespace.rename import Names, rename
from scoutfs.files.quota import add_rule
from scoutfs.files.quota_ledger import QuotaOwner, limit_rule
from scoutfs.files.quota_rules import parse_rule
from scoutfs.format.acl import AclEntry, AclTag, build_acl
from scoutfs.format.inode import InodeFlag
from scoutfs.format.quota import QuotaOp, QuotaSource
from scoutfs.mount.control.tree import FIRST_INO
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.kernel_cache.inodes import KEPT
from tests.files.world import BLOCK, Space
from tests.mount.mounted_in_memory import CALLER, REGULAR, Mounted
from tests.mount.requests import refused

USER = SimpleNamespace(pid=0, uid=1234, gid=77, umask=0o022)


@pytest.fixture
def mounted() -> Iterator[Mounted]:
    found = Mounted()
    yield found
    found.world.check()
    assert found.operations.errors.text() == ""


async def test_a_new_file_is_cached_and_open(mounted):
    info, entry = await mounted.operations.create(1, b"file", REGULAR | 0o7000, os.O_RDWR | os.O_CREAT, USER)
    assert (entry.st_mode, entry.st_uid, entry.st_gid, entry.st_nlink) == (REGULAR | 0o7000, 1234, 77, 1)
    assert entry.attr_timeout == KEPT
    assert entry.st_ino in mounted.client.kept
    assert await mounted.operations.write(info.fh, 0, b"contents") == 8
    assert bytes(await mounted.operations.read(info.fh, 3, 100)) == b"tents"
    assert mounted.world.contents(entry.st_ino) == b"contents"
    await mounted.operations.release(info.fh)
    await mounted.operations.forget([(entry.st_ino, 1)])
    assert entry.st_ino not in mounted.client.kept


async def test_create_opens_a_file_that_another_node_has_just_created(mounted):
    inode = mounted.other_mount(create, 1, b"file", mounted.world.new_ino(), REGULAR, ROOT)
    mounted.other_mount(write, inode.ino, 0, b"theirs", ROOT)
    await refused(errno.EEXIST, mounted.operations.create(1, b"file", REGULAR, os.O_CREAT | os.O_EXCL, CALLER))
    ino, handle = await mounted.new(flags=os.O_RDWR)
    assert ino == inode.ino
    assert bytes(await mounted.operations.read(handle, 0, 100)) == b"theirs"
    # the kernel repeats the call as an open, which is ordered with the other users of the file
    await refused(errno.ESTALE, mounted.new())
    await mounted.operations.release(handle)
    ino, handle = await mounted.new(flags=os.O_WRONLY | os.O_TRUNC)
    assert (ino, bytes(await mounted.operations.read(handle, 0, 100))) == (inode.ino, b"")


@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_RDWR, os.O_WRONLY | os.O_TRUNC])
async def test_create_leaves_the_permission_check_of_an_unknown_caller_to_the_kernel(mounted, flags):
    """After a CREATE request the kernel does not check the permission to open the file."""
    inode = mounted.other_mount(create, 1, b"file", mounted.world.new_ino(), stat.S_IFREG | 0o666, ROOT)
    mounted.other_mount(write, inode.ino, 0, b"theirs", ROOT)
    await refused(errno.ESTALE, mounted.operations.create(1, b"file", REGULAR, flags | os.O_CREAT, USER))
    assert mounted.world.contents(inode.ino) == b"theirs"
    assert inode.ino not in mounted.client.kept


@pytest.mark.parametrize(
    ("mode", "group", "flags", "is_permitted"),
    [
        (0o666, 0, os.O_RDWR, True),
        (0o644, 0, os.O_RDONLY, True),
        (0o644, 0, os.O_RDONLY | os.O_TRUNC, False),
        (0o622, 0, os.O_RDWR, False),
        (0o660, 88, os.O_WRONLY, True),
        (0o606, 88, os.O_WRONLY | os.O_TRUNC, False),
    ],
)
async def test_create_checks_the_permission_for_the_file_of_another_user(mounted, mode, group, flags, is_permitted):
    """The kernel repeats an open only once after ESTALE, and may lose the race again."""
    inode = mounted.other_mount(create, 1, b"file", mounted.world.new_ino(), stat.S_IFREG | mode, ROOT)
    mounted.other_mount(set_attributes, inode.ino, NewAttributes(gid=group), ROOT)
    mounted.other_mount(write, inode.ino, 0, b"theirs", ROOT)
    with (
        mock.patch("scoutfs.mount.callers.credentials._status", return_value=(frozenset({88}), Capability(0), ())),
        mock.patch("scoutfs.mount.handlers.files.may_override", return_value=False),
    ):
        opening = mounted.operations.create(1, b"file", REGULAR, flags | os.O_CREAT, USER)
        if is_permitted:
            assert (await opening)[1].st_ino == inode.ino
        else:
            await refused(errno.EACCES, opening)
    assert mounted.world.contents(inode.ino) == b"theirs"


async def test_create_succeeds_if_another_node_creates_and_removes_the_name(mounted, nursery):
    theirs = mounted.other_mount(create, 1, b"file", 5000, REGULAR, ROOT).ino
    await mounted.while_waiting_for(theirs, lambda: mounted.other_mount(unlink, 1, b"file"), nursery)
    _, entry = await mounted.operations.create(1, b"file", REGULAR, os.O_RDWR | os.O_CREAT, CALLER)
    assert entry.st_ino not in (0, theirs)


async def test_the_owner_of_a_replaced_file_cannot_remove_the_new_one(mounted, monkeypatch):
    """The kernel has checked the permissions of the previous file with this name."""
    monkeypatch.setattr("scoutfs.mount.handlers.files.may_override", lambda request, capability: False)
    top = mounted.other_mount(create, 1, b"tmp", mounted.world.new_ino(), stat.S_IFDIR | 0o1777, ROOT).ino
    for name in (b"theirs", b"other"):
        mounted.other_mount(create, top, name, mounted.world.new_ino(), stat.S_IFREG | 0o666, ROOT)
    await mounted.operations.create(top, b"mine", REGULAR, os.O_RDWR | os.O_CREAT, USER)
    await refused(errno.EPERM, mounted.operations.unlink(top, b"theirs", USER))
    await refused(errno.EPERM, mounted.operations.rename(top, b"mine", top, b"theirs", 0, USER))
    await refused(errno.EPERM, mounted.operations.rename(top, b"theirs", top, b"mine", 0, USER))
    mounted.other_mount(create, top, b"directory", mounted.world.new_ino(), stat.S_IFDIR | 0o777, ROOT)
    await refused(errno.EPERM, mounted.operations.rmdir(top, b"directory", USER))
    await mounted.operations.rename(top, b"mine", top, b"still mine", 0, USER)
    await mounted.operations.unlink(top, b"still mine", USER)
    await mounted.operations.unlink(top, b"theirs", CALLER)


async def test_a_previous_owner_cannot_change_the_mode(mounted, monkeypatch):
    monkeypatch.setattr("scoutfs.mount.handlers.files.may_override", lambda request, capability: False)
    ino, _ = await mounted.new()
    mounted.other_mount(set_attributes, ino, NewAttributes(mode=0o6755), ROOT)
    await refused(errno.EPERM, mounted.operations.setattr(ino, USER, mode=0o666))
    await refused(errno.EPERM, mounted.operations.setattr(ino, USER, mode=0o755))
    await refused(errno.EPERM, mounted.operations.setattr(ino, USER, atime=1, mtime=1))
    assert mounted.world.inode(ino).mode == stat.S_IFREG | 0o6755


@pytest.fixture
def visible_user():
    """Make /proc show `USER` in the group 88, without capabilities."""
    with mock.patch("scoutfs.mount.callers.credentials._status", return_value=(frozenset({88}), Capability(0), ())):
        yield


@pytest.mark.parametrize(("group", "kept"), [(88, stat.S_ISGID), (99, 0)])
async def test_an_owner_sets_the_group_id_bit_only_for_an_own_group(mounted, visible_user, group, kept):
    """The kernel has checked the group that the file had before."""
    ino, _ = await mounted.new()
    mounted.other_mount(set_attributes, ino, NewAttributes(uid=USER.uid, gid=group), ROOT)
    await mounted.operations.setattr(ino, USER, mode=0o2755)
    assert mounted.world.inode(ino).mode == stat.S_IFREG | 0o755 | kept


async def test_an_owner_cannot_return_a_file_to_a_foreign_group(mounted, visible_user):
    """The kernel lets an owner set the group that it believes the file to have."""
    ino, _ = await mounted.new()
    mounted.other_mount(set_attributes, ino, NewAttributes(uid=USER.uid, gid=88), ROOT)
    await refused(errno.EPERM, mounted.operations.setattr(ino, USER, gid=99))


@pytest.mark.parametrize(("mode", "may_write"), [(0o664, True), (0o644, False)])
async def test_a_previous_owner_needs_the_permission_to_write_for_a_touch(mounted, visible_user, mode, may_write):
    ino, _ = await mounted.new()
    mounted.other_mount(set_attributes, ino, NewAttributes(mode=mode, gid=88, mtime=1), ROOT)
    touch = mounted.operations.setattr(ino, USER, atime=5, mtime=5, is_touch=True)
    await (touch if may_write else refused(errno.EACCES, touch))
    assert mounted.world.inode(ino).mtime == (5 if may_write else 1)


async def test_chgrp_into_a_full_group_needs_privileges(mounted, monkeypatch):
    ino, _ = await mounted.new()
    await mounted.operations.setattr(ino, CALLER, uid=USER.uid)
    mounted.other_mount(add_rule, limit_rule(QuotaOwner(QuotaSource.GID, 51), QuotaOp.DATA, 1), ROOT)
    await refused(errno.EDQUOT, mounted.operations.setattr(ino, USER, gid=51))
    for gid in (51, 0):
        await mounted.operations.setattr(ino, CALLER, gid=gid)
    monkeypatch.setattr("scoutfs.mount.handlers.files.has_capability", lambda request, capability: True)
    await mounted.operations.setattr(ino, USER, gid=51)


async def test_a_lookup_finds_the_replacement_of_a_deleted_file(mounted, nursery):
    old, new = 5000, 6000
    mounted.other_mount(create, 1, b"f", old, REGULAR, ROOT)
    mounted.other_mount(create, 1, b"g", new, REGULAR, ROOT)

    def replace() -> None:
        mounted.other_mount(rename, Names(1, b"g", 1, b"f"))
        mounted.other_mount(delete_some, old)

    await mounted.while_waiting_for(old, replace, nursery)
    assert (await mounted.operations.lookup(1, b"f", CALLER)).st_ino == new


@pytest.mark.parametrize("flags", [os.O_WRONLY, os.O_RDWR | os.O_APPEND])
async def test_a_write_removes_the_capabilities_of_a_program(mounted, flags):
    """For writes through the page cache, the kernel does this itself."""
    ino, handle = await mounted.new(flags=flags)
    await mounted.operations.setxattr(ino, b"security.capability", b"cap_net_raw", CALLER)
    await mounted.operations.write(handle, 0, b"x")
    await refused(errno.ENODATA, mounted.operations.getxattr(ino, b"security.capability", CALLER))


async def test_stores_through_a_mapping_keep_set_id_bits(mounted):
    """The kernel does not know yet that another mount has set the set-id bits."""
    ino, handle = await mounted.new(flags=os.O_RDWR, who=USER)
    mounted.other_mount(set_attributes, ino, NewAttributes(mode=0o6755), ROOT)
    await mounted.operations.write_pages(handle, 0, bytes(BLOCK))
    assert mounted.world.inode(ino).mode == REGULAR | 0o6755
    await mounted.operations.write(handle, 0, b"x")
    assert mounted.world.inode(ino).mode == REGULAR | 0o755


async def test_opening_may_truncate(mounted):
    ino, handle = await mounted.new()
    await mounted.operations.write(handle, 0, b"x" * 100_000)
    await mounted.operations.open(ino, os.O_WRONLY | os.O_TRUNC, CALLER)
    assert mounted.world.extents(ino) == []
    assert (await mounted.operations.getattr(ino, CALLER)).st_size == 0


async def test_an_append_ignores_the_offset_of_the_kernel(mounted):
    ino, handle = await mounted.new(flags=os.O_WRONLY | os.O_APPEND)
    await mounted.operations.write(handle, 0, b"ours ")
    mounted.other_mount(write, ino, 5, b"theirs ", ROOT)
    await mounted.operations.write(handle, 5, b"ours")
    assert mounted.world.contents(ino) == b"ours theirs ours"


@pytest.mark.parametrize(
    ("flags", "direct", "kept"),
    [
        (os.O_RDONLY, False, True),
        (os.O_WRONLY, True, True),
        (os.O_RDWR, False, True),
        (os.O_WRONLY | os.O_APPEND, True, True),
        (os.O_RDWR | os.O_APPEND, False, True),  # this kernel could not map it otherwise
        (os.O_RDONLY | os.O_APPEND, False, True),
    ],
)
async def test_which_files_use_the_page_cache(mounted, flags, direct, kept):
    ino, handle = await mounted.new(flags=os.O_WRONLY)
    await mounted.operations.release(handle)
    info = await mounted.operations.open(ino, flags, CALLER)
    assert (info.direct_io, info.keep_cache) == (direct, kept)


async def test_only_files_that_may_be_mapped_are_flushed_at_close(mounted):
    """With Linux 6.1, a FLUSH request blocks behind writes in progress, and no signal interrupts it."""
    ino, handle = await mounted.new(flags=os.O_WRONLY)
    await mounted.operations.release(handle)
    waits = {flags: not (await mounted.operations.open(ino, flags, CALLER)).noflush for flags in range(3)}
    assert waits == {os.O_RDONLY: False, os.O_WRONLY: False, os.O_RDWR: True}


async def test_a_file_counts_as_flushed_while_such_a_handle_is_open(mounted):
    ino, _ = await mounted.new(flags=os.O_WRONLY)
    assert not mounted.cache.is_flushed(ino)
    opened = await mounted.operations.open(ino, os.O_RDWR, CALLER)
    assert mounted.cache.is_flushed(ino)
    await mounted.operations.release(opened.fh)
    assert not mounted.cache.is_flushed(ino)


async def test_a_file_that_may_be_mapped_is_written_through_the_page_cache(mounted):
    """A direct write would be lost when the kernel writes back a page that it has read before."""
    ino, handle = await mounted.new(flags=os.O_RDWR)
    assert not (await mounted.operations.open(ino, os.O_WRONLY, CALLER)).direct_io
    await mounted.operations.release(handle)
    assert (await mounted.operations.open(ino, os.O_WRONLY, CALLER)).direct_io


async def test_flags_of_an_open_file_may_change(mounted):
    """fcntl(2) changes them for all writes, pwritev2(2) for one."""
    ino, handle = await mounted.new(flags=os.O_WRONLY | os.O_APPEND)
    operations = mounted.operations
    await operations.write(handle, 0, b"begins", os.O_WRONLY | os.O_APPEND, CALLER)
    await operations.write(handle, 1, b"E", os.O_WRONLY, CALLER)
    await operations.write(handle, 0, b", ends", os.O_WRONLY | os.O_APPEND, CALLER)
    assert mounted.world.contents(ino) == b"bEgins, ends"
    commits = mounted.client.commits
    await operations.write(handle, 0, b".", os.O_WRONLY | os.O_APPEND | os.O_DSYNC, CALLER)
    assert mounted.client.commits == commits + 1


async def test_an_append_through_the_page_cache_overwrites_nothing(mounted):
    """fcntl(2) has set O_APPEND, and the kernel has a stale size."""
    ino, handle = await mounted.new(flags=os.O_RDWR)
    await mounted.operations.write(handle, 0, b"begins", os.O_RDWR, CALLER)
    await mounted.operations.write(handle, 1, b"E", os.O_RDWR | os.O_APPEND, CALLER)
    assert mounted.world.contents(ino) == b"beginsE"


async def test_an_append_in_parts_ends_where_other_data_has_landed(mounted):
    mounted.world.space.run_max = 1
    ino, handle = await mounted.new(flags=os.O_WRONLY | os.O_APPEND)
    mounted.world.scribble(1)
    run, theirs = mounted.client.run, b"theirs"

    async def perform_slowly(operation, *arguments, **keywords):
        done = await run(operation, *arguments, **keywords)
        if mounted.world.contents(ino) and theirs not in mounted.world.contents(ino):
            mounted.other_mount(write, ino, None, theirs, ROOT)
        return done

    mounted.client.run = perform_slowly
    contents = b"o" * ((RUNS_MAX + 3) * BLOCK)
    count = await mounted.operations.write(handle, 0, contents)
    assert count == RUNS_MAX * BLOCK
    assert mounted.world.contents(ino) == contents[:count] + theirs


@pytest.mark.parametrize("flags", [os.O_WRONLY, os.O_WRONLY | os.O_APPEND, os.O_RDWR])
async def test_a_write_may_take_several_transactions(mounted, flags):
    mounted.world.space.run_max = 1
    ino, handle = await mounted.new(flags=flags)
    contents = os.urandom((RUNS_MAX + 3) * BLOCK + 5)
    assert await mounted.operations.write(handle, 0, contents) == len(contents)
    assert mounted.world.contents(ino) == contents


async def test_a_write_without_enough_space_returns_the_written_length(mounted):
    mounted.world.space = Space(64 + 20)
    _, handle = await mounted.new()
    assert await mounted.operations.write(handle, 0, b"x" * 200_000) == 20 * 4096
    await refused(errno.ENOSPC, mounted.operations.write(handle, 20 * 4096, b"x"))


@pytest.mark.parametrize("access", [os.O_WRONLY, os.O_RDWR], ids=["direct", "cached"])
async def test_an_append_continues_if_space_was_freed_after_its_first_part(mounted, access):
    mounted.world.space.run_max = 1
    ino, handle = await mounted.new(flags=access)
    contents = os.urandom((RUNS_MAX + 3) * BLOCK)
    failures = [NoSpace("for a moment")]

    def write_unless_full(batch, ino, offset, *arguments):
        if offset and failures:
            raise failures.pop()
        return write(batch, ino, offset, *arguments)

    with mock.patch("scoutfs.mount.handlers.write.write", write_unless_full):
        assert await mounted.operations.write(handle, 0, contents, access | os.O_APPEND, CALLER) == len(contents)
    assert (mounted.world.contents(ino), failures) == (contents, [])


@pytest.mark.parametrize("request_name", ["open", "create"])
async def test_only_an_administrator_opens_a_retained_file_for_writing(mounted, request_name):
    """Linux would put stores and refused writes into its pages, and show them to all readers on the node."""
    inode = mounted.other_mount(create, 1, b"file", mounted.world.new_ino(), REGULAR | 0o666, ROOT)
    mounted.other_mount(set_attributes, inode.ino, NewAttributes(uid=USER.uid), ROOT)
    mounted.other_mount(set_attr_x, inode.ino, NewAttrX(retention=True), ROOT)

    async def open_and_close(flags: int) -> None:
        if request_name == "open":
            info = await mounted.operations.open(inode.ino, flags, USER)
        else:
            info, _ = await mounted.operations.create(1, b"file", REGULAR, flags | os.O_CREAT, USER)
        await mounted.operations.release(info.fh)

    await refused(errno.EPERM, open_and_close(os.O_RDWR))
    await refused(errno.EPERM, open_and_close(os.O_RDWR | os.O_APPEND))
    await refused(errno.EPERM, open_and_close(os.O_WRONLY))
    await open_and_close(os.O_RDONLY)
    with mock.patch("scoutfs.mount.handlers.files.has_capability", lambda _, wanted: wanted == Capability.SYS_ADMIN):
        await open_and_close(os.O_RDWR)


async def test_an_interrupted_write_returns_the_written_length(mounted):
    ino, handle = await mounted.new()
    mounted.world.scribble(1)
    # fragmented space: one transaction writes a limited number of extents
    run, calls = mounted.client.run, []

    async def slow(*arguments, **keywords):
        calls.append(arguments)
        if len(calls) == 2:
            await trio.sleep_forever()
        return await run(*arguments, **keywords)

    mounted.client.run = slow
    written = []

    async def request() -> None:
        with trio.CancelScope() as scope:
            scopes.append(scope)
            written.append(await mounted.operations.write(handle, 0, b"x" * 3_000_000))

    scopes: list[trio.CancelScope] = []
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(request)
            while len(calls) < 2:
                await trio.sleep(0.01)
            scopes[0].cancel()
    assert 0 < written[0] < 3_000_000
    assert mounted.world.inode(ino).size == written[0]


async def test_dirty_pages_are_written_completely_or_refused(mounted):
    """The kernel has accepted the stores, and ignores the number of written bytes."""
    mounted.world.space = Space(64 + 20)
    ino, handle = await mounted.new()
    await mounted.operations.write(handle, 0, b"x" * 6)
    mounted.world.rule_list = [parse_rule("1 7,L,- 8,L,- 9,L,- D 100 -")]
    await mounted.operations.setxattr(ino, b"scoutfs.totl.7.8.9", b"100", CALLER)
    await refused(errno.EDQUOT, mounted.operations.write(handle, 0, b"written"))
    assert await mounted.operations.write_pages(handle, 0, b"stored") == 6
    mounted.world.rule_list, mounted.world.low = [], True
    await refused(errno.ENOSPC, mounted.operations.write(handle, 0, b"written"))
    assert await mounted.operations.write_pages(handle, 3, b"red") == 3
    assert mounted.world.contents(ino) == b"stored"
    mounted.other_mount(set_size, ino, 200_000, ROOT)
    await refused(errno.ENOSPC, mounted.operations.write_pages(handle, 0, b"x" * 200_000))


async def test_a_store_through_a_mapping_does_not_extend_a_file(mounted):
    """The kernel writes whole pages, and may not know the end of the file."""
    ino, handle = await mounted.new()
    await mounted.operations.write(handle, 0, b"x" * 5000)
    assert await mounted.operations.write_pages(handle, 4096, b"y" * 4096) == 4096
    assert await mounted.operations.write_pages(handle, 8192, b"y" * 4096) == 4096
    assert mounted.world.contents(ino) == b"x" * 4096 + b"y" * 904


@pytest.fixture
def killed() -> Iterator[int]:
    """Stopped process with a fatal signal pending."""
    child = subprocess.Popen(["sleep", "infinity"])
    child.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, child.pid, os.WSTOPPED)
    child.terminate()
    yield child.pid
    child.kill()
    child.wait()


async def test_dirty_pages_are_written_even_if_the_process_is_killed(mounted, killed, nursery, autojump_clock):
    """The kernel writes the pages back when the last descriptor is closed, and does not retry."""
    ino, handle = await mounted.new(who=SimpleNamespace(pid=killed, uid=0, gid=0, umask=0))
    nursery.start_soon(mounted.operations.inflight.watch)
    mounted.other_mount(set_size, ino, 6, ROOT)
    mounted.client.held_back = True
    with trio.fail_after(100):
        async with trio.open_nursery() as writing:
            writing.start_soon(mounted.operations.write_pages, handle, 0, b"stored")
            await trio.sleep(1)
            await mounted.operations.interrupt(mounted.operations.unique)
            await trio.sleep(10)
            mounted.client.release_all()
    assert mounted.world.contents(ino) == b"stored"


async def test_a_failed_truncation_invalidates_the_cached_size(mounted):
    """The size may have changed, although the blocks behind the new end are not freed yet."""
    ino, handle = await mounted.new()
    await mounted.operations.write(handle, 0, b"contents")
    run = mounted.client.run

    async def fails(operation, *arguments, **keywords):
        if operation is finish_truncate:
            raise OSError(errno.EINTR, os.strerror(errno.EINTR))
        return await run(operation, *arguments, **keywords)

    mounted.client.run = fails
    await mounted.operations.getattr(ino, CALLER)
    assert (await mounted.operations.getattr(ino, CALLER)).attr_timeout == KEPT
    assert mounted.cache.known(ino).kept
    await refused(errno.EINTR, mounted.operations.open(ino, os.O_WRONLY | os.O_TRUNC, CALLER))
    assert mounted.world.inode(ino).size == 0
    assert not mounted.cache.known(ino).kept


async def test_a_write_completes_a_pending_truncation_first(mounted):
    ino, handle = await mounted.new()
    mounted.world.scribble(2)
    await mounted.operations.write(handle, 0, b"x" * 500_000)
    mounted.other_mount(set_size, ino, 10, ROOT)
    assert mounted.world.inode(ino).flags & InodeFlag.TRUNCATE
    await mounted.operations.write(handle, 8192, b"end")
    assert mounted.world.contents(ino) == b"x" * 10 + bytes(8182) + b"end"


@pytest.mark.parametrize("is_before_6_16", [False, True])
async def test_attributes_are_set_together_with_the_size(is_before_6_16: bool):
    kernel = Notifications(None)
    kernel.is_before_6_16 = is_before_6_16
    mounted = Mounted(kernel)
    ino, handle = await mounted.new()
    await mounted.operations.write(handle, 0, b"x" * 10_000)
    entry = await mounted.operations.setattr(ino, CALLER, mode=0o600, uid=5, gid=6, size=5000, atime=7, mtime=8)
    assert (entry.st_mode, entry.st_uid, entry.st_gid, entry.st_size) == (stat.S_IFREG | 0o600, 5, 6, 5000)
    assert (entry.st_atime_ns, entry.st_blocks, entry.attr_timeout) == (7, 16, 0 if is_before_6_16 else KEPT)


@pytest.mark.parametrize("flags", [os.O_WRONLY, os.O_RDWR])
@pytest.mark.parametrize(("opener", "writer", "kept"), [(CALLER, USER, 0), (USER, CALLER, 0o6000)])
async def test_the_writer_decides_whether_set_id_bits_stay(mounted, flags, opener, writer, kept):
    ino = (await mounted.operations.mknod(1, b"program", stat.S_IFREG | 0o6755, 0, CALLER)).st_ino
    info = await mounted.operations.open(ino, flags, opener)
    await mounted.operations.write(info.fh, 0, b"other", who=writer)
    assert mounted.world.inode(ino).mode == stat.S_IFREG | 0o755 | kept


async def test_frequent_requests_of_users_do_not_read_proc(mounted, monkeypatch):
    monkeypatch.delattr("scoutfs.mount.callers.credentials._status")
    ino, handle = await mounted.new(who=USER)
    await mounted.operations.write(handle, 0, b"contents")
    await mounted.operations.open(ino, os.O_WRONLY | os.O_TRUNC, USER)
    await mounted.operations.setattr(ino, USER, size=5)
    await mounted.operations.setattr(ino, USER, mode=0o600, mtime=5)
    await mounted.operations.mkdir(1, b"directory", 0o755, USER)
    await mounted.operations.unlink(1, b"file", USER)


async def test_chown_without_changes_sets_the_ctime(mounted):
    ino, _ = await mounted.new()
    before = mounted.world.inode(ino)
    mounted.world.tick()
    entry = await mounted.operations.setattr(ino, CALLER)
    assert (entry.st_mode, entry.st_mtime_ns) == (before.mode, before.mtime)
    assert entry.st_ctime_ns > before.ctime


async def test_an_unlinked_file_is_deleted_when_the_kernel_evicts_it(mounted):
    ino, handle = await mounted.new()
    other, _ = await mounted.new(b"other")
    await mounted.operations.unlink(1, b"file", CALLER)
    await mounted.operations.forget([(ino, 1)])
    assert mounted.client.deleted == []
    await mounted.operations.release(handle)
    assert mounted.client.deleted == [ino]
    _, handle = await mounted.new(b"new")
    await mounted.operations.rename(1, b"new", 1, b"other", 0, CALLER)
    await mounted.operations.forget([(other, 1)])
    await mounted.operations.release(2)
    assert mounted.client.deleted == [ino, other]


async def test_renaming_between_directories(mounted):
    top = (await mounted.operations.mkdir(1, b"top", 0o755, CALLER)).st_ino
    below = (await mounted.operations.mkdir(top, b"below", 0o755, CALLER)).st_ino
    await refused(errno.EINVAL, mounted.operations.rename(1, b"top", below, b"x", 0, CALLER))
    await refused(errno.EINVAL, mounted.operations.rename(1, b"top", 1, b"y", 3, CALLER))
    await mounted.operations.rename(top, b"below", 1, b"moved", 0, CALLER)
    await mounted.new()
    await refused(errno.EEXIST, mounted.operations.rename(1, b"moved", 1, b"file", 1, CALLER))
    assert (await mounted.operations.lookup(below, b"..", CALLER)).st_ino == 1


async def test_requests_for_a_deleted_inode_return_estale(mounted):
    ino, handle = await mounted.new()
    mounted.other_mount(unlink, 1, b"file")
    assert (await mounted.operations.getattr(ino, CALLER)).st_nlink == 0
    mounted.client.drop_inode(ino, unlinked=True)
    await refused(errno.ESTALE, mounted.operations.getattr(ino, CALLER))
    await refused(errno.ESTALE, mounted.operations.read(handle, 0, 10))
    mounted.client.kept.add(ino)


async def test_the_control_directory_cannot_be_changed(mounted):
    await refused(errno.EPERM, mounted.operations.mkdir(1, b".scoutfs", 0o755, CALLER))
    await refused(errno.EPERM, mounted.operations.unlink(FIRST_INO, b"log", CALLER))
    await refused(errno.EPERM, mounted.operations.setxattr(FIRST_INO, b"user.a", b"", CALLER))
    _, handle = await mounted.new()
    await refused(errno.EPERM, mounted.operations.rename(1, b"file", 1, b".scoutfs", 0, CALLER))
    directory = (await mounted.operations.mkdir(1, b"d", 0o755, CALLER)).st_ino
    # elsewhere it is a name like any other
    assert (await mounted.operations.mkdir(directory, b".scoutfs", 0o755, CALLER)).st_ino < FIRST_INO
    await mounted.operations.fsync(handle)
    assert mounted.client.commits == 1


async def test_attributes_with_tags_require_privileges(mounted):
    ino, _ = await mounted.new()
    await refused(errno.EPERM, mounted.operations.setxattr(ino, b"scoutfs.srch.a", b"", USER))
    await mounted.operations.setxattr(ino, b"scoutfs.srch.a", b"", CALLER)
    assert await mounted.operations.getxattr(ino, b"scoutfs.srch.a", CALLER) == b""
    await mounted.operations.removexattr(ino, b"scoutfs.srch.a", CALLER)
    await refused(errno.ENODATA, mounted.operations.removexattr(ino, b"scoutfs.srch.a", CALLER))
    await refused(errno.EOPNOTSUPP, mounted.operations.setxattr(ino, b"other.a", b"", CALLER))
    await refused(errno.E2BIG, mounted.operations.setxattr(ino, b"user.a", bytes(65536), CALLER))


async def test_with_noacl_acls_cannot_be_changed():
    """Spec 06 §4.7: with noacl, existing lists stay."""
    mounted = Mounted(acl=False)
    ino, _ = await mounted.new()
    for name in (b"system.posix_acl_access", b"system.posix_acl_default"):
        await refused(errno.EOPNOTSUPP, mounted.operations.setxattr(ino, name, b"\2\0\0\0", CALLER))
        await refused(errno.EOPNOTSUPP, mounted.operations.removexattr(ino, name, CALLER))


async def test_with_noacl_the_umask_applies_in_every_directory():
    """A default list that is not visible must not grant permissions."""
    mounted = Mounted(acl=False)
    everything = build_acl(
        (
            AclEntry(AclTag.USER_OBJ, 7),
            AclEntry(AclTag.USER, 7, 1001),
            AclEntry(AclTag.GROUP_OBJ, 7),
            AclEntry(AclTag.MASK, 7),
            AclEntry(AclTag.OTHER, 7),
        )
    )
    mounted.other_mount(set_attribute, 1, b"system.posix_acl_default", everything, ROOT)
    _, file = await mounted.operations.create(1, b"file", stat.S_IFREG | 0o666, os.O_RDWR | os.O_CREAT, USER)
    directory = await mounted.operations.mkdir(1, b"directory", 0o777, USER)
    fifo = await mounted.operations.mknod(1, b"fifo", stat.S_IFIFO | 0o666, 0, USER)
    assert [stat.S_IMODE(entry.st_mode) for entry in (file, directory, fifo)] == [0o644, 0o755, 0o644]
    for entry in (file, directory, fifo):
        assert await mounted.operations.listxattr(entry.st_ino, CALLER) == []
    mounted.world.check()


async def test_xattr_create_and_replace_are_checked_under_the_lock(mounted):
    ino, _ = await mounted.new()
    setxattr = mounted.operations.setxattr
    mounted.other_mount(set_attribute, ino, b"user.a", b"theirs", ROOT)
    await refused(errno.EEXIST, setxattr(ino, b"user.a", b"ours", CALLER, os.XATTR_CREATE))
    await setxattr(ino, b"user.a", b"ours", CALLER, os.XATTR_REPLACE)
    mounted.other_mount(remove_attribute, ino, b"user.a", ROOT)
    await refused(errno.ENODATA, setxattr(ino, b"user.a", b"ours", CALLER, os.XATTR_REPLACE))
    await setxattr(ino, b"user.a", b"1", CALLER, os.XATTR_CREATE)
    await setxattr(ino, b"user.a", b"2", CALLER)


async def test_a_blocked_root_directory_does_not_block_control_files(mounted, autojump_clock):
    acl = bytes.fromhex(
        "02000000 0100 0700 ffffffff 0200 0700 d2040000 0400 0500 ffffffff 1000 0700 ffffffff 2000 0500 ffffffff"
    )
    await mounted.operations.setxattr(1, b"system.posix_acl_access", acl, CALLER)
    assert await mounted.operations.getxattr(1, b"system.posix_acl_access", CALLER) == acl
    before = await mounted.operations.getattr(1, CALLER)
    mounted.client.held_back = True
    with trio.fail_after(5):
        assert await mounted.operations.getxattr(1, b"system.posix_acl_access", CALLER) == acl
        entry = await mounted.operations.getattr(1, CALLER)
        assert (entry.st_mode, entry.st_ctime_ns, entry.attr_timeout) == (before.st_mode, before.st_ctime_ns, 0)
        assert (await mounted.operations.lookup(1, b".scoutfs", CALLER)).st_ino == FIRST_INO
    mounted.client.release_all()


async def test_only_the_superuser_sees_the_names_of_trusted_attributes(mounted):
    """Otherwise `rsync -X` of a user fails, because the kernel does not let it read them."""
    ino, _ = await mounted.new()
    for name in (b"trusted.overlay.opaque", b"user.mine"):
        await mounted.operations.setxattr(ino, name, b"y", CALLER)
    user = SimpleNamespace(pid=0, uid=1234, gid=1234, umask=0)
    assert await mounted.operations.listxattr(ino, user) == [b"user.mine"]
    assert sorted(await mounted.operations.listxattr(ino, CALLER)) == [b"trusted.overlay.opaque", b"user.mine"]


async def test_an_inode_with_the_number_of_a_control_file_is_reported_as_corruption():
    mounted = Mounted()
    mounted.other_mount(create, 1, b"f", FIRST_INO, REGULAR, ROOT)
    await refused(errno.EIO, mounted.operations.lookup(1, b"f", CALLER))
