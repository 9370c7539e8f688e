"""The tables of uses and of pending reads, and the merging of uses."""

import struct

import pytest

from scoutfs.files.inode_item import new_inode_item
from scoutfs.format import uses
from scoutfs.format.block import FormatError
from scoutfs.format.uses import FileUse
from scoutfs.mount.handlers import pending_reads, recent_uses
from scoutfs.mount.handlers.pending_reads import DAY, HOUR, PendingRead, PendingReads, is_newer
from scoutfs.mount.handlers.recent_uses import RecentUses


def use(table: RecentUses, ino: int, start: float, end: float) -> FileUse:
    table.opened(new_inode_item(ino, 0), start)
    table.closed(ino, end)
    return table.get(ino, is_open=False)


def test_opens_that_follow_closely_are_one_use():
    table = RecentUses()
    assert use(table, 5, 100, 110) == FileUse(False, 100, 110, 0)
    assert use(table, 5, 110.9, 120) == FileUse(False, 100, 120, 0)
    assert use(table, 5, 122, 123) == FileUse(False, 122, 123, 100)


def test_a_loop_of_opens_is_repeated_use():
    table = RecentUses()
    assert [use(table, 5, 100 + at / 2, 100 + at / 2).previous for at in range(5)] == [0, 0, 0, 0, 100]


@pytest.mark.parametrize(("atime", "previous"), [(50, 0), (60, 60)])
def test_a_stored_atime_is_an_earlier_use_only_if_a_read_has_left_it(atime: int, previous: int):
    table, inode = RecentUses(), new_inode_item(5, 50 * 10**9)
    inode.mtime = 0
    inode.atime = atime * 10**9
    table.opened(inode, 100)
    assert table.get(5, is_open=True).previous == previous


@pytest.mark.parametrize(("atime", "began"), [(0, 100), (1, 0), (None, 0)])
def test_uses_are_kept_if_the_atime_is_only_put_back(atime: int | None, began: int):
    table = RecentUses()
    use(table, 5, 100, 110)
    table.forget(5, 120, atime)
    assert table.get(5, is_open=False).began == began


def test_a_new_file_is_used_once_it_has_stayed_open():
    table = RecentUses()
    table.opened(new_inode_item(5, 0), 100, is_new=True)
    assert [table.renew(now) for now in (1000, 1900, 2000, 3700)] == [[], [5], [], [5]]
    assert table.get(5, is_open=True) == FileUse(True, 3700, 3700, 1900)


def test_a_scan_does_not_displace_repeated_uses(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(recent_uses, "TABLE_MAX", 2)
    table = RecentUses()
    use(table, 0, 100, 100)
    for ino in range(10):
        use(table, ino, 200, 200)
    assert [ino for ino in range(10) if table.get(ino, is_open=False).began] == [0, 8, 9]


def scan(table: RecentUses, inos: range, start: float, total: int = 40) -> None:
    for ino in inos:
        use(table, ino, start, start)
        table.scans.judge(total)


@pytest.mark.parametrize("night", [10, 86400])
def test_a_scan_of_most_files_is_no_use_on_any_night(night: int):
    table = RecentUses()
    use(table, 3, 100, 100)
    use(table, 3, 5000, 5000)
    for nights in range(1, 6):
        now = 10_000 + nights * night
        scan(table, range(30), now)
        found = {ino: table.get(ino, is_open=False) for ino in range(30)}
        assert found == dict.fromkeys(range(30), FileUse(scanned=now)) | {3: FileUse(False, 5000, 5000, 100, now)}


def test_a_scan_leaves_its_user_the_uses_between_and_after():
    table = RecentUses()
    scan(table, range(30), 100)
    assert use(table, 3, 110, 110) == FileUse(False, 110, 110, 0, 100)
    assert use(table, 3, 120, 120) == FileUse(False, 120, 120, 110, 100)
    assert [use(table, 3, now, now).previous for now in range(130, 630, 10)] == list(range(120, 620, 10))


def test_the_atime_that_a_scan_has_left_is_no_earlier_use():
    table, inode = RecentUses(), new_inode_item(99, 0)
    scan(table, range(30), 100)
    inode.atime = 100 * 10**9
    table.opened(inode, 5000)
    assert table.get(99, is_open=True).previous == 0


@pytest.mark.parametrize(("count", "total"), [(20, 40), (15, 15)])
def test_a_working_set_is_no_scan_however_often_it_is_read(count: int, total: int):
    table = RecentUses()
    for now in range(100, 200, 10):
        scan(table, range(count), now, total)
    assert table.get(0, is_open=False) == FileUse(False, 190, 190, 180)


def test_the_time_of_a_scan_is_merged_and_sent_in_the_padding():
    merged = FileUse(True, 1, 2, 0, 7).merged(FileUse(scanned=9))
    encoded = uses.build_entries([merged])
    assert encoded == struct.pack("<?3xIQQQ", True, 9, 1, 2, 0)
    assert uses.parse_entries(encoded, 1) == [merged]


def test_a_merge_takes_the_second_latest_start():
    assert FileUse(False, 50, 90, 10).merged(FileUse(True, 60, 70, 20)) == FileUse(True, 60, 90, 50)
    assert FileUse(False, 50, 50, 10).merged(FileUse(False, 50, 50, 0)) == FileUse(False, 50, 50, 10)


@pytest.mark.parametrize("size", [0, 8, 17, 8 * 34])
def test_malformed_messages(size: int):
    with pytest.raises(FormatError):
        uses.parse_request(bytes(size))
    with pytest.raises(FormatError):
        uses.parse_entries(uses.split_response(bytes(size))[1], 1)


def test_the_rule_of_relatime():
    inode = new_inode_item(5, 100)
    assert [is_newer(200, inode, atime, DAY) for atime in (99, 100, 101, 300)] == [True, True, False, False]
    assert is_newer(101 + DAY, inode, 101, DAY)
    inode.mtime = 10 * DAY
    assert not is_newer(200, inode, 101, DAY)


def test_pending_reads_are_bounded_and_due_ones_come_first(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(pending_reads, "READS_MAX", 4)
    pending = PendingReads()
    for group in range(20):
        inode = new_inode_item(group << 10, 0)
        inode.atime = 1
        pending.add(PendingRead(2 * HOUR if group < 10 else 2 * DAY, inode, 1))
    assert [group for group in range(20) if pending.of(group)] == list(pending.due_since) == [10, 11, 12, 13]
