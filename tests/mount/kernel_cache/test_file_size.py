"""Sizes of open files: what costs nothing, and what `test_size_search` cannot show."""

import ast
import errno
import os
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import trio

from scoutfs import mount
from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.files.data.truncate import set_size
from scoutfs.files.data.writing import write
from scoutfs.format.payloads import LockMode
from scoutfs.mount.control.tree import FIRST_INO
from scoutfs.mount.kernel_cache import growth
from scoutfs.mount.kernel_cache.file_size import GRACE, LATE, OVERDUE, PATIENCE
from tests.mount.kernel_cache.linux_model import PAGE, Thread
from tests.mount.kernel_cache.model_file import File
from tests.mount.memory_client import Held
from tests.mount.mounted_in_memory import CALLER
from tests.mount.requests import Failed, caller, refused


async def test_a_file_that_one_thread_uses_needs_no_step_and_no_announcement(file: File, autojump_clock):
    linux = file.linux
    with mock.patch.object(linux, "grow", None), mock.patch.object(linux.own_calls, "probe", None):
        await file.append()
        assert len(await file.read()) == 10_003
        await linux.setattr(file.thread, mode=0o600)
        await linux.setattr(file.thread, size=5)
        assert await file.read() == b"xxxxx"
        await file.resize_elsewhere(5)
        assert await file.read() == b"xxxxx"
    assert (linux.has_attributes, file.client.announced) == (True, [])


async def test_growth_is_announced_until_no_other_node_has_the_file_open(file: File, autojump_clock):
    ino, announced = file.linux.ino, file.client.announced
    await file.resize_elsewhere(10_000)
    await file.linux.setattr(file.thread, size=11_000)
    await file.linux.fallocate(file.thread, 12_000)
    assert announced == [{ino: 11_000}]
    await file.resize_elsewhere(12_000)
    for _ in range(3):
        await file.append()
    await trio.sleep(2 * growth.INTERVAL)
    assert announced[1:] == [{ino: 12_003}]


@pytest.mark.parametrize("left", [LockMode.NULL, LockMode.READ])
async def test_the_first_write_after_each_lock_move_is_announced_at_once(file: File, left: LockMode, autojump_clock):
    ino, announced = file.linux.ino, file.client.announced
    file.client.open_elsewhere = {ino}
    for _ in range(2):
        await file.client.lose(ino, left)
        file.client.grant(ino)
        for _ in range(3):
            await file.append()
    assert announced == [{ino: 10_003}, {ino: 10_012}]
    await trio.sleep(2 * growth.INTERVAL)
    assert announced[2:] == [{ino: 10_018}]


async def test_a_writer_that_loses_its_lock_by_waiting_waits_once_in_an_interval(file: File, autojump_clock):
    async def announce(sizes: dict[int, int]) -> set[int]:
        announced.extend(sizes.values())
        await file.client.lose(file.linux.ino)
        file.client.grant(file.linux.ino)
        return set(sizes)

    announced: list[int] = []
    await file.resize_elsewhere(10_000)
    file.client.announce_growth = announce
    for _ in range(3):
        await file.append()
    await trio.sleep(2 * growth.INTERVAL)
    await file.append()
    assert announced == [10_003, 10_009, 10_012]


async def test_a_silent_node_delays_only_one_request_of_a_long_write(file: File, autojump_clock):
    await file.resize_elsewhere(10_000)
    file.client.announce_growth = lambda sizes: trio.sleep_forever()
    begun = trio.current_time()
    with mock.patch("scoutfs.mount.kernel_cache.writes.MAX_WRITE", PAGE):
        for _ in range(4):
            await file.append(bytes(PAGE))
    assert growth.INTERVAL <= trio.current_time() - begun < 2 * growth.INTERVAL


async def test_fallocate_announces_a_size_that_a_write_has_yet_to_announce(file: File, autojump_clock):
    await file.resize_elsewhere(10_000)
    file.client.open_elsewhere = {file.linux.ino}
    for _ in range(2):  # the first one is announced at once
        await file.append()
    await file.linux.fallocate(file.thread, 10_005)
    assert file.client.announced[1:] == [{file.linux.ino: 10_006}]


async def test_an_announcement_needs_no_lock(file: File, autojump_clock):
    await file.client.lose(file.linux.ino)
    assert await file.linux.mounted.cache.files_grown({file.linux.ino: 20_000, 77: 1}) == [file.linux.ino]
    assert file.linux.size == 20_000


@pytest.mark.parametrize("waits_for", ["announcement", "lock"])
@pytest.mark.parametrize("call", ["fallocate", "ftruncate"])
async def test_two_nodes_extend_a_file_concurrently(file: File, call: str, waits_for: str, autojump_clock):
    """The call keeps the inode lock, and the other mount may let it go on only after the response."""
    linux, responded = file.linux, trio.Event()
    await file.open(os.O_RDWR)
    await file.resize_elsewhere(10_000)

    async def announce(sizes: object) -> set[int]:
        await responded.wait()
        return set()

    async def extend() -> None:
        await (linux.fallocate(file.thread, 11_000) if call == "fallocate" else linux.setattr(file.thread, size=11_000))

    file.client.announce_growth = announce
    if waits_for == "lock":
        await file.client.lose(linux.ino)
    async with file.during(linux.stop("program", "request", 0), extend):
        await trio.sleep(0.1)
        await file.client.lose(linux.ino)
        linux.mounted.other_mount(set_size, linux.ino, 12_000, ROOT)
        begun = trio.current_time()
        await linux.mounted.cache.files_grown({linux.ino: 12_000})
        assert (linux.size, trio.current_time() - begun < LATE) == (12_000, True)
        responded.set()
        file.client.grant(linux.ino)
    assert linux.size == len(file.contents())


async def test_a_failed_fallocate_keeps_the_inode_lock_until_growth_completes(file: File, autojump_clock):
    linux = file.linux
    await file.open(os.O_RDWR)
    await file.client.lose(linux.ino)

    async def allocate() -> None:
        await refused(errno.EFBIG, linux.fallocate(file.thread, 2**63 + 1))
        assert linux.size == 12_000

    async with file.during(linux.stop("program", "request", 0), allocate):
        await trio.sleep(0.1)
        async with file.during(linux.stop("grow", "start", 0.1), linux.mounted.cache.files_grown, {linux.ino: 12_000}):
            file.client.grant(linux.ino)


@pytest.mark.parametrize(
    ("call", "seconds", "size"), [("write", 60, 12_000), ("chmod", 2, 12_000), ("chmod", 60, 10_000)]
)
async def test_an_announcement_response_waits_a_bounded_time_for_a_stalled_thread(
    file: File, call: str, seconds: float, size: int, nursery, autojump_clock
):
    linux, writer = file.linux, (await file.open(os.O_RDWR)).fh
    if call == "write":
        linux.stop("program", "lock", 0)
        stopped = linux.stop("program", "lock", seconds)  # that of the page, under the inode lock
        nursery.start_soon(linux.write, file.thread, writer, 0, b"w")
    else:
        stopped = linux.stop("program", "reply", seconds)
        nursery.start_soon(lambda: linux.setattr(file.thread, mode=0o600))
    await stopped.wait()
    begun = trio.current_time()
    await file.extend_elsewhere(12_000)
    assert (linux.size, trio.current_time() - begun < PATIENCE + 0.1) == (size, True)


async def test_a_stalled_reader_briefly_delays_one_append(file: File, autojump_clock):
    slow = Thread(file.linux)
    slow.who = caller(1000, pid=slow.tid)
    for limits in ((GRACE, 2 * GRACE), (0, GRACE / 10)):
        await file.linux.read(slow, file.reader, 0, 10 * PAGE)
        begun = trio.current_time()
        await file.append()
        assert limits[0] <= trio.current_time() - begun < limits[1]


async def test_without_a_path_to_the_mount_a_file_can_grow_but_a_shrunk_file_is_not_cached(file: File, autojump_clock):
    with mock.patch.object(file.linux.own_calls, "probe", mock.AsyncMock(return_value=None)):
        await file.resize_elsewhere(20_000)
        assert len(await file.read()) == 20_000
        assert not (await file.open()).direct_io
        await file.resize_elsewhere(10)
        await refused(errno.EAGAIN, file.thread.request("read_pages", file.reader, 0, PAGE))
        assert (await file.open()).direct_io


async def test_only_a_probe_can_look_up_a_probe_name(file: File, autojump_clock):
    await refused(errno.ENOENT, file.linux.mounted.operations.lookup(FIRST_INO, b"size-1", CALLER))


def test_no_other_package_assigns_a_field_of_the_cache():
    """The compiled classes refuse it for the size and the pages, but not for those of an inode."""
    fields = {"lookups", "listed_in", "unlinked", "kept", "proved", "set_ids", "shared", "moves", "latest"}
    paths = [path for path in Path(mount.__file__).parent.rglob("*.py") if path.parent.name != "kernel_cache"]
    assigned = [
        f"{path.name}:{node.lineno}"
        for path in paths
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and node.attr in fields
        if ast.unparse(node.value) != "self"
    ]
    assert paths
    assert not assigned


@pytest.mark.parametrize("request_", ["fstat", "lookup"])
async def test_the_kernel_gets_the_mode_of_a_file_that_has_grown(file: File, request_: str, autojump_clock):
    await file.resize_elsewhere(20_000)
    file.linux.mounted.other_mount(set_attributes, file.linux.ino, NewAttributes(mode=0o600), ROOT)
    await getattr(file.linux, request_)(file.thread)
    assert (file.linux.size, file.linux.access[0] & 0o777) == (20_000, 0o600)


# -- one race for each rule of kernel-caches §6; `test_shrinking` has the others ---------------------------------------


async def test_an_append_from_a_stale_size_exposes_no_page_past_eof(file: File, autojump_clock):
    linux = file.linux
    await file.resize_elsewhere(100)
    async with (
        file.during(linux.stop("program", "request", 0.3), file.append),
        file.during(linux.stop("program", "readahead", 0.2), linux.fault, Thread(linux), file.reader, PAGE),
    ):
        assert await linux.fstat(Thread(linux)) == 100
    assert await linux.read(file.thread, file.reader, PAGE, 10) == b""


async def test_an_earlier_probe_does_not_undo_growth(file: File, autojump_clock):
    linux = file.linux
    await file.resize_elsewhere(100)
    async with file.during(linux.stop("probe", "reply", 0.1), linux.fstat, Thread(linux)):
        linux.stop("grow", "lock", 0.2)
        await file.extend_elsewhere(5000)
    assert linux.size == 5000


async def test_a_probe_does_not_clear_a_store_in_the_gap_of_a_direct_write(file: File, autojump_clock):
    linux = file.linux
    mapped, writer = (await file.open(os.O_RDWR | os.O_APPEND)).fh, (await file.open(os.O_WRONLY)).fh
    await file.resize_elsewhere(100)
    async with file.during(linux.stop("probe", "woken", 0.3), linux.fault, Thread(linux), mapped, 0):
        await linux.write_directly(file.thread, writer, b"far", 5000)
        await linux.fault(file.thread, mapped, 200, True, ord("m"))
    await linux.unmap(file.thread)
    assert file.contents()[200:201] == b"m"


async def test_the_size_shrinks_to_a_value_above_that_of_an_ignored_probe(file: File, autojump_clock):
    linux = file.linux
    await file.resize_elsewhere(100)
    async with file.during(linux.stop("probe", "reply", 0.01), linux.fault, Thread(linux), file.reader, 0):
        await file.resize_elsewhere(200)
        linux.invalidate_attributes(linux.ino)
    assert linux.size == 200


@pytest.mark.parametrize("closes", [False, True], ids=["open", "closed"])
async def test_earlier_growth_does_not_undo_a_truncate(file: File, closes: bool, autojump_clock):
    linux = file.linux
    async with file.during(linux.stop("grow", "start", 0.1), file.extend_elsewhere, 20_000):
        for handle in (file.reader, file.appender) if closes else ():
            await linux.mounted.operations.release(handle)
        await linux.setattr(file.thread, size=50)
    assert linux.size == 50


@pytest.mark.parametrize("stores", [False, True], ids=["load", "store"])
async def test_a_truncate_does_not_extend_over_bytes_that_write_back_has_cleared(
    file: File, stores: bool, autojump_clock
):
    linux, mapped = file.linux, (await file.open(os.O_RDWR)).fh
    await file.elsewhere(write, 10_000, b"y" * 1000)

    async def extend() -> None:
        if stores:
            await refused(errno.EINTR, linux.setattr(Thread(linux), size=12_000))
            assert len(file.contents()) == 11_000
        await linux.setattr(Thread(linux), size=12_000)

    async with file.during(linux.stop("program", "request", 0.1), extend):
        linux.stop("invalidate", "start", 0.2)
        await linux.fault(file.thread, mapped, 9999, stores, ord("s"))
    expected = b"x" * 9999 + (b"s" if stores else b"x") + b"y" * 1000 + bytes(1000)
    assert await file.read() == file.contents() == expected


async def test_a_late_chmod_does_not_clear_data_past_the_probed_size(file: File, autojump_clock):
    linux, mapped = file.linux, (await file.open(os.O_RDWR | os.O_APPEND)).fh
    async with file.during(linux.stop("program", "reply", 0.3), lambda: linux.setattr(Thread(linux), mode=0o600)):
        await file.resize_elsewhere(50)
        assert await linux.fstat(file.thread) == 50
        await file.elsewhere(write, 0, b"y" * 10_000)
        linux.stop("invalidate", "start", 0.4)
        with suppress(Failed):  # EINTR, if the chmod blocks on this page
            await linux.fault(file.thread, mapped, 0, True)
    assert file.contents() == b"y" * 10_000


async def test_fallocate_exposes_no_padding_if_another_node_truncates_before_the_reply(file: File, autojump_clock):
    async def announce(sizes: object) -> set[int]:
        del file.client.announce_growth
        await file.resize_elsewhere(11_000)
        assert len(await file.read()) == 11_000
        return set()

    await file.resize_elsewhere(10_000)
    file.client.announce_growth = announce
    await file.linux.fallocate(Thread(file.linux), 12_000)
    assert await file.linux.read(file.thread, file.reader, 0, 12_000) == file.contents()


async def test_a_punch_leaves_no_zeros_over_a_later_write_of_another_node(file: File, autojump_clock):
    linux = file.linux
    async with file.during(linux.stop("program", "truncate_pages", 0.1), linux.punch_hole, Thread(linux), 10, 9000):
        await file.elsewhere(write, 0, b"y" * 10_000)
        await file.read()
    assert await file.read() == file.contents() == b"y" * 10_000


async def test_a_page_that_is_dirtied_during_a_punch_does_not_bring_old_bytes_back(file: File, autojump_clock):
    linux, mapped = file.linux, (await file.open(os.O_RDWR)).fh
    async with file.during(linux.stop("puncher", "request", 0.1), linux.punch_hole, Thread(linux, "puncher"), 10, 9000):
        await linux.fault(file.thread, mapped, 0, True, ord("s"))
        await linux.stop("puncher", "truncate_pages", 0.1).wait()
        await linux.unmap(file.thread)
    assert await file.read() == file.contents() == b"s" + b"x" * 9 + bytes(8990) + b"x" * 1000


async def test_lseek_finds_a_store_that_a_downgrade_is_about_to_write_back(file: File, autojump_clock):
    linux, mapped = file.linux, (await file.open(os.O_RDWR)).fh
    await linux.punch_hole(file.thread, 0, 2 * PAGE)
    await linux.fault(file.thread, mapped, PAGE, True, ord("s"))
    async with file.during(linux.stop("invalidate", "start", 0.1), file.client.lose, linux.ino, LockMode.READ):
        assert await file.thread.request("lseek", linux.ino, 0, os.SEEK_DATA) == PAGE


async def test_growth_exposes_no_gap_that_a_writer_has_cleared(file: File, autojump_clock):
    linux, writer = file.linux, (await file.open(os.O_RDWR)).fh
    await file.elsewhere(write, 10_000, b"y" * 1000)
    async with file.during(
        linux.stop("program", "truncate_pages", 0.1), linux.write, Thread(linux), writer, 10_500, b"w"
    ):
        linux.stop("invalidate", "start", 0.4)  # for the READ
        arrived = linux.stop("invalidate", "start", 0.4)  # for the WRITE
        await linux.fault(file.thread, file.reader, 9000)
        await arrived.wait()
        assert await linux.read(file.thread, file.reader, 10_000, 500) == b"y" * 500


@pytest.mark.parametrize("asker", ["fstat", "announcement"])
@pytest.mark.parametrize("slow", ["lock", "device", "writer"])
async def test_the_size_does_not_grow_past_a_writer_that_waits_for_the_last_page(
    file: File, slow: str, asker: str, autojump_clock
):
    """The writer clears its gap when it gets the page, and a mapping would write those zeros back."""
    linux, writer, read_blocks = file.linux, (await file.open(os.O_RDWR)).fh, Held.read_blocks
    await file.elsewhere(write, 10_000, b"y" * 1000)
    await file.client.lose(linux.ino)

    async def read_slowly(*arguments: Any) -> bool:
        await trio.sleep({"device": 1, "writer": 0.2}.get(slow, 0))
        return await read_blocks(*arguments)

    async def store() -> None:
        for _ in range(2):
            await linux.fault(file.thread, writer, 9000, True)
            await trio.sleep(0.005)

    async def ask() -> None:
        await (linux.fstat(Thread(linux)) if asker == "fstat" else linux.mounted.cache.files_grown({linux.ino: 11_000}))

    with mock.patch.object(Held, "read_blocks", read_slowly):
        async with trio.open_nursery() as nursery:
            linux.stop("program", "woken", 0.015 if slow == "writer" else 0.003)
            for call in store, lambda: linux.write(Thread(linux), writer, 10_500, b"w"), ask:
                nursery.start_soon(call)
                await trio.sleep(0.01)
            await trio.sleep(slow == "lock")
            file.client.grant(linux.ino)
            await linux.stop("program", "reply", 0).wait()
            if slow != "writer":
                linux.stop("invalidate", "start", 0.1)
    await linux.unmap(file.thread)
    assert file.contents()[10_000:10_500] == b"y" * 500


async def test_readers_of_the_last_page_do_not_hide_the_new_size_from_lseek(file: File, nursery, autojump_clock):
    linux = file.linux
    await file.open(os.O_RDWR)
    await file.resize_elsewhere(11_000)
    file.thread.is_hidden = True

    async def load(thread: Thread) -> None:
        while linux.size < 11_000:
            await linux.fault(thread, file.reader, 9000)
        thread.state = b"S"

    async def grant() -> None:
        await trio.sleep(0.01)
        nursery.start_soon(load, Thread(linux))
        await trio.sleep(0.01)
        file.client.grant(linux.ino)

    await file.client.lose(linux.ino)
    nursery.start_soon(grant)
    with trio.move_on_after(OVERDUE):
        await linux.seek_end(file.thread)
    assert linux.size == 11_000


async def test_a_late_chmod_does_not_cut_a_read_short(file: File, autojump_clock):
    linux = file.linux
    await file.resize_elsewhere(50)
    async with file.during(linux.stop("program", "reply", 0.1), lambda: linux.setattr(Thread(linux), mode=0o600)):
        await file.elsewhere(write, 0, b"y" * 10_000)
        linux.stop("program", "woken", 0.2)
        assert await linux.read(file.thread, file.reader, 0, 100) == b"y" * 100


async def test_a_chmod_waiting_for_the_size_does_not_hide_a_later_mode(file: File, autojump_clock):
    linux = file.linux
    await file.resize_elsewhere(50)
    async with file.during(linux.stop("probe", "start", 0.1), lambda: linux.setattr(Thread(linux), mode=0o666)):
        await file.elsewhere(set_attributes, NewAttributes(mode=0o600))
    await file.resize_elsewhere(20_000)
    await linux.fstat(file.thread)
    assert linux.access[0] & 0o777 == 0o600


async def test_growth_does_not_count_if_a_later_probe_has_undone_it(file: File, autojump_clock):
    linux = file.linux
    await file.elsewhere(set_attributes, NewAttributes(mode=0o600))
    async with (
        file.during(linux.stop("probe", "start", 0.1), linux.fstat, Thread(linux)),
        file.during(linux.stop("grow", "lock", 0.3), file.extend_elsewhere, 20_000),
    ):
        await file.resize_elsewhere(100)
        await linux.stop("probe", "return", 0).wait()
        await file.extend_elsewhere(20_000)
    assert linux.size == 20_000


async def test_a_probe_does_not_undo_an_append(file: File, autojump_clock):
    linux = file.linux
    await file.elsewhere(set_attributes, NewAttributes(mode=0o600))
    async with file.during(linux.stop("probe", "start", 0.3), linux.fstat, Thread(linux)):
        linux.stop("probe", "start", 0.4)  # for the inode lock
        await file.append(b"a" * PAGE)
        await linux.stop("probe", "return", 0).wait()
        assert await linux.fault(file.thread, file.reader, 3 * PAGE) == b"a"


async def test_a_size_probed_before_an_append_is_ignored(file: File, autojump_clock):
    linux = file.linux
    await file.elsewhere(set_attributes, NewAttributes(mode=0o600))
    async with file.during(linux.stop("probe", "start", 0.1), linux.fstat, Thread(linux)):
        linux.stop("probe", "start", 0.4)  # for the inode lock
        await file.append()
        await linux.stop("probe", "return", 0.1).wait()
        await file.append()
        await file.open()  # shows that the append has returned
    await file.resize_elsewhere(10_003)
    assert await linux.seek_end(file.thread) == 10_003


async def test_no_store_is_lost_after_an_abandoned_announcement(file: File, autojump_clock):
    """The sender cannot give up the lock before the response, for which a writer here waits behind a READ."""

    async def load() -> None:
        with suppress(Failed):
            await linux.fault(Thread(linux), file.reader, 9000)

    async def store() -> None:
        with suppress(Failed):
            stored.append(await linux.fault(Thread(linux), handle, 10_500, True, 7))

    linux, ino, stored = file.linux, file.linux.ino, list[bytes]()
    handle = (await file.open(os.O_RDWR)).fh
    await file.client.lose(ino)
    linux.mounted.other_mount(set_size, ino, 11_000, ROOT)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(load)
        await trio.sleep(0.01)
        nursery.start_soon(linux.write, Thread(linux), handle, 10_100, b"w")
        await trio.sleep(0.01)
        await linux.mounted.cache.files_grown({ino: 11_000})
        nursery.start_soon(store)
        linux.stop("program", "woken", 0.01)
        file.client.grant(ino)
    await linux.unmap(file.thread)
    assert (stored, file.contents()[10_500]) in (([b"\7"], 7), ([], 0))


async def test_a_lookup_does_not_change_the_size_of_an_open_file(file: File, autojump_clock):
    """The node would not know that the kernel has shrunk the size, and would see no need to grow it again."""
    await file.resize_elsewhere(50)
    await file.linux.lookup(file.thread)
    await file.extend_elsewhere(10_000)
    assert file.linux.size == 10_000


async def test_a_read_of_the_last_page_succeeds_during_an_extending_truncate(file: File, autojump_clock):
    """Rule grow_before_set.

    If the reply raised the size, the caller would block on that page, and its READ would wait for it.
    """
    linux = file.linux
    async with file.during(linux.stop("program", "reply", 0.1), lambda: linux.setattr(Thread(linux), size=12_000)):
        assert await linux.read(file.thread, file.reader, 9000, 100) == b"x" * 100


async def test_a_late_fallocate_does_not_extend_the_size_over_padding(file: File, autojump_clock):
    """Rule grow_before_set.

    The caller is preempted after the reply, and another node truncates the file to its old size.

    If the caller raised the kernel's size only now, the node would not know that it has to shrink it.
    """
    linux = file.linux
    async with file.during(linux.stop("program", "reply", 0.1), linux.fallocate, Thread(linux), 12_000):
        await file.resize_elsewhere(10_000)
        assert await linux.read(file.thread, file.reader, 9999, 1) == b"x"
    assert await linux.read(file.thread, file.reader, 9999, 10) == b"x"


async def test_write_back_does_not_clear_what_another_node_has_appended(file: File, autojump_clock):
    """Rule data_waits.  Write-back clears the last page past the kernel's size, and the page stays in the cache."""
    linux = file.linux
    mapped = (await file.open(os.O_RDWR)).fh
    await file.elsewhere(write, 10_000, b"y" * 1000)
    for _ in range(2):
        await linux.fault(file.thread, mapped, 9999, True)
        await linux.unmap(file.thread)
        await linux.fstat(file.thread)
    assert file.contents()[10_000:] == b"y" * 1000


async def test_a_late_chmod_does_not_clear_what_another_node_has_appended(file: File, nursery, autojump_clock):
    """Rule setter_first.

    The chmod is preempted with the old size in its reply, and will clear the last page from there on.

    If the size grew before the chmod has returned, a reader would copy those zeros.
    """
    linux = file.linux
    async with file.during(linux.stop("program", "reply", 0.1), lambda: linux.setattr(Thread(linux), mode=0o600)):
        await file.elsewhere(write, 10_000, b"y" * 1000)
        nursery.start_soon(linux.fault, Thread(linux), file.reader, 9000)
        await trio.sleep(0.01)
        linux.stop("program", "woken", 0.01)  # the reader gets the page before the chmod,
        linux.stop("invalidate", "start", 0.05)
        linux.stop("program", "copy", 0.02)  # and copies from it afterwards
        assert await linux.read(file.thread, file.reader, 10_000, 100) == b"y" * 100


async def test_a_read_during_an_append_returns_no_padding(file: File, autojump_clock):
    """Rule hide_extension.

    The append is on the volume, but the old last page is still cached when a reader asks for the size.
    """
    linux = file.linux
    reader = Thread(linux)
    async with file.during(linux.stop("program", "request", 0.1), file.append):
        await linux.fault(reader, file.reader, 9999)
        reader.state = b"S"
        await linux.stop("invalidate", "start", 0.3).wait()
        assert await linux.read(reader, file.reader, 9999, 10) in (b"x", b"xlog")


async def test_a_cached_write_drops_a_page_that_was_read_after_its_own_was_invalidated(file: File, autojump_clock):
    """The writer fills its page and is preempted.  The lock moves, and a reader caches the old data again."""
    linux, writer = file.linux, (await file.open(os.O_RDWR)).fh
    await file.read()
    async with file.during(linux.stop("program", "send", 0.1), linux.write, Thread(linux), writer, 0, b"w"):
        await file.resize_elsewhere(10_000)
        assert (await file.read())[:1] == b"x"
    assert (await file.read())[:1] == b"w"


async def test_a_preempted_reader_does_not_copy_the_padding_of_the_old_last_page(file: File, autojump_clock):
    """Rule reader_grace.  The reader has taken the page, and reads the size only after another node has appended."""
    linux = file.linux

    async def read() -> None:
        reader = Thread(linux)
        assert await linux.read(reader, file.reader, 9999, 4) in (b"x", b"xlog")
        reader.state = b"S"

    async with file.during(linux.stop("program", "copy", GRACE / 2), read):
        await file.elsewhere(write, 10_000, b"log")
        await linux.mounted.cache.files_grown({linux.ino: 10_003})


async def test_a_truncate_does_not_extend_while_a_page_that_was_answered_early_is_cached(file: File, autojump_clock):
    """Rule drop_before_truncate.

    A mapping dirties that page.  Its write-back clears it past the old size, and waits for the truncate.

    If the truncate raised the size, the write-back would include those zeros.
    """
    linux = file.linux
    mapped = (await file.open(os.O_RDWR)).fh
    await file.elsewhere(write, 10_000, b"y" * 1000)

    async def extend() -> None:
        with suppress(Failed):  # EINTR, one of the races that remain
            await linux.setattr(Thread(linux), size=12_000)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(extend)
        await linux.stop("program", "request", 0.1).wait()
        await linux.fault(file.thread, mapped, 9999, True)
    await linux.unmap(file.thread)
    assert file.contents()[10_000:11_000] == b"y" * 1000
