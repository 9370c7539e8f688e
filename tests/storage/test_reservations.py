"""Keys of mounts and tools against a model of SCSI's reservations; tests/hosts has a real target."""

import contextlib
import errno
import itertools
import os
import struct
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.format.fence_records import KEYS_PER_BLOCK, RecordBlock
from scoutfs.metadata.mounts import of_other_hosts
from scoutfs.mount.cluster.device_key import check_caches, check_key, needs_key
from scoutfs.mount.options import parse_options
from scoutfs.storage import Device, DeviceError, Sharing, SystemIO, Volume
from scoutfs.storage.reservations.reservation_rules import PLACEHOLDER, SWEEPING, KeyRemoved, Reserved, Visitor
from scoutfs.storage.reservations.reservations import FenceRecords, NodeKey
from scoutfs.storage.transfers import Transfers
from scoutfs.tools.offline import mkfs
from tests.reservation_model import Initiator, ModelUnit, Target

SLOTS = ["-Q", "0,192.0.2.1,6000", "-Q", "1,192.0.2.2,6000"]
FREE_BLOCK = 1 << 20


class Mount:
    """The devices and the key of a mount."""

    def __init__(self, storage: Storage, rid: int, *paths: str, dead: int = 0, joins: bool = True) -> None:
        self.rid, self.host = rid, Initiator(storage.target, *paths)
        self.volume = storage.open(self.host)
        meta, data = self.volume.meta, self.volume.data
        units = [meta.logical_unit(), data.logical_unit()]
        self.key = self.volume.key = NodeKey(meta, data, units, fsid=self.volume.fsid, rid=rid)
        if joins:
            self.key.join(frozenset({dead}))

    def writes(self) -> list[bool]:
        """Return for both devices if they take a write."""
        return [self._writes(device.write) for device in (self.volume.meta, self.volume.data)]

    def _writes(self, write: Callable[[int, bytes], None]) -> bool:
        try:
            write(FREE_BLOCK, bytes(4096))
        except DeviceError as error:
            self.errno = error.errno
            return False
        return True

    def at_command(self, number: int, event: Callable[[], object]) -> list[int]:
        """Run `event` before the command with this number from now on; the result gets an entry then."""
        numbers, happened = itertools.count(), []

        def before() -> None:
            if next(numbers) == number:
                happened.append(number)
                event()

        self.host.before = before
        return happened


class Storage:
    """Two images behind a target."""

    def __init__(self, directory: Path) -> None:
        self.target, self.paths = Target(), [str(directory / "meta"), str(directory / "data")]
        self._open = contextlib.ExitStack()
        for path in self.paths:
            Path(path).touch()
            os.truncate(path, 1 << 30)

    def mkfs(self, *options: str, io: SystemIO | None = None) -> int:
        return mkfs.main(["-A", *SLOTS, *options, *self.paths], io=io or Initiator(self.target, "tool"))

    def open(self, io: SystemIO | None = None) -> Volume:
        # no claim: the hosts of the tests share their files
        return self._open.enter_context(Volume.open(self.paths[1], self.paths[0], sharing=Sharing.NONE, io=io))

    def reset(self) -> None:
        self._open.close()
        self.target.lose_keys()


@pytest.fixture
def blank(tmp_path: Path) -> Iterator[Storage]:
    storage = Storage(tmp_path)
    yield storage
    storage.reset()


@pytest.fixture
def storage(blank: Storage) -> Storage:
    assert blank.mkfs() == 0
    return blank


def fail() -> None:
    raise OSError(errno.EIO, "no connection")


def new_path(storage: Storage, mount: Mount) -> None:
    mount.host.paths.append("new")


def lost_keys(storage: Storage, mount: Mount) -> None:
    storage.target.lose_keys()


CAUSES = pytest.mark.parametrize("cause", [new_path, lost_keys])
Cause = Callable[[Storage, Mount], None]


def pairs(storage: Storage) -> Iterator[tuple[int, Mount, Mount]]:
    """Yield 0, 1, 2 ... with two new mounts each."""
    for number in itertools.count():
        storage.reset()
        yield number, Mount(storage, 2 * number + 1, "a"), Mount(storage, 2 * number + 2, "b1", "b2")


# -- mounts ------------------------------------------------------------------------------------------------------------


def test_a_fenced_node_never_writes_or_registers_again(storage: Storage) -> None:
    leader, victim = Mount(storage, 1, "a"), Mount(storage, 2, "b1", "b2")
    assert victim.writes() == [True, True]
    leader.key.fence(0, 2)
    storage.target.lose_keys()
    assert leader.key.keep()
    assert victim.writes() == [False, False]
    assert victim.errno == errno.EBADE
    with pytest.raises(KeyRemoved):
        victim.key.fence(1, 1)
    assert storage.target.registered() == {1}
    assert leader.writes() == [True, True]


def test_a_key_removed_by_hand_is_not_registered_again(storage: Storage) -> None:
    other, victim = Mount(storage, 1, "a"), Mount(storage, 2, "b")
    other.volume.data.logical_unit().preempt(1, 2)
    for _ in range(2):
        with pytest.raises(KeyRemoved):
            victim.key.keep()
        assert victim.writes() == [False, False]
        assert 2 not in storage.target.registered()
        storage.target.lose_keys()


@CAUSES
@pytest.mark.parametrize("notices", [lambda mount: mount.key.keep(), Mount.writes], ids=["check", "write"])
def test_a_healthy_node_registers_again(storage: Storage, cause: Cause, notices: Callable[[Mount], object]) -> None:
    first, second = Mount(storage, 1, "a"), Mount(storage, 2, "b")
    assert not second.key.keep()
    cause(storage, second)
    first.key.keep()
    assert notices(second) in (True, [True, True])
    assert not second.key.keep()
    for disk in storage.target.disks.values():
        assert (disk.reserved, disk.keys) == (Reserved.FOR_REGISTRANTS, {"a": 1} | dict.fromkeys(second.host.paths, 2))


def test_a_path_refused_despite_its_key_registers_again(storage: Storage) -> None:
    Mount(storage, 2, "b")  # the only key would be the holder of the reservation, which is never refused
    mount = Mount(storage, 1, "a")
    for disk in storage.target.disks.values():
        disk.forgotten.add("a")
    assert mount.writes() == [True, True]
    assert not mount.key.keep()


@pytest.mark.long
@CAUSES
def test_a_fence_at_any_point_of_a_registration_holds(storage: Storage, cause: Cause) -> None:
    for number, leader, victim in pairs(storage):
        cause(storage, victim)
        happened = victim.at_command(number, partial(leader.key.fence, 0, victim.rid))
        with contextlib.suppress(ScoutfsError):
            victim.key.keep()
        if not happened:
            break
        assert victim.writes() == [False, False]
        assert storage.target.registered() == {leader.rid}
    assert number > 10


@pytest.mark.long
@CAUSES
def test_a_registration_that_fails_after_a_fence_lets_no_write_through(storage: Storage, cause: Cause) -> None:
    rids = itertools.count(1)
    for number, later in itertools.product(range(3, 10), range(2, 7)):
        storage.reset()
        leader, victim = Mount(storage, next(rids), "a"), Mount(storage, next(rids), "b")
        cause(storage, victim)

        def fence(leader: Mount = leader, victim: Mount = victim, later: int = later) -> None:
            leader.key.fence(0, victim.rid)
            victim.at_command(later, fail)

        victim.at_command(number, fence)
        with pytest.raises(ScoutfsError):
            victim.key.keep()
        victim.host.before = lambda: None
        assert victim.writes() == [False, False]


@CAUSES
def test_a_registration_at_any_point_of_a_fence_does_not_undo_it(storage: Storage, cause: Cause) -> None:
    for number, leader, victim in pairs(storage):

        def registers(victim: Mount = victim) -> None:
            cause(storage, victim)
            with contextlib.suppress(KeyRemoved):
                victim.key.keep()

        happened = leader.at_command(number, registers)
        try:
            leader.key.fence(0, victim.rid)
        except ScoutfsError:
            assert cause is lost_keys
            leader.key.fence(0, victim.rid)
        if not happened:
            break
        assert victim.writes() == [False, False]
    assert number > 8


def test_only_one_of_two_nodes_fencing_each_other_succeeds(storage: Storage) -> None:
    for number, first, second in pairs(storage):
        winners: list[Mount] = []

        def fence(mount: Mount, slot: int, victim: Mount, winners: list[Mount] = winners) -> None:
            with contextlib.suppress(ScoutfsError):
                mount.key.fence(slot, victim.rid)
                winners.append(mount)

        happened = first.at_command(number, partial(fence, second, 1, first))
        fence(first, 0, second)
        (winner,) = winners
        assert storage.target.registered() == {winner.rid}
        assert winner.writes() == [True, True]
        if not happened:
            break


@pytest.mark.long
@CAUSES
@pytest.mark.parametrize("event", ["failure", "loss"])
def test_a_registration_recovers_from_a_fault_at_any_point(storage: Storage, cause: Cause, event: str) -> None:
    for number, other, mount in pairs(storage):
        cause(storage, mount)
        happened = mount.at_command(number, fail if event == "failure" else storage.target.lose_keys)
        with contextlib.suppress(ScoutfsError):
            mount.key.keep()
        if not happened:
            break
        other.key.keep()
        assert mount.writes() == other.writes() == [True, True]


async def test_no_path_is_registered_during_an_asynchronous_write(
    storage: Storage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Initiator, "suits_aio", lambda self, status: True)
    mount = Mount(storage, 1, "a")
    queue = Transfers(mount.volume.data)
    queue.plug()
    first = queue.start_durable_write([(FREE_BLOCK, [bytes(4096)])], lambda is_written: None)
    assert first.queue is queue
    mount.host.paths.append("new")
    keeper = threading.Thread(target=mount.key.keep)
    keeper.start()
    while keeper.is_alive() and f" -> FLOCK  ADVISORY  WRITE {os.getpid()} " not in Path("/proc/locks").read_text():
        keeper.join(0.01)
    is_early = any("new" in disk.keys for disk in storage.target.disks.values())
    # Further writes must not keep the registration waiting.
    second = queue.start_durable_write([(FREE_BLOCK + 4096, [bytes(4096)])], lambda is_written: None)
    is_held_back = second.queue is None
    queue.unplug()
    await first.wait()
    await second.wait()
    keeper.join()
    assert (is_early, is_held_back) == (False, True)
    assert all("new" in disk.keys for disk in storage.target.disks.values())


def test_no_path_is_registered_while_another_process_writes(storage: Storage) -> None:
    mount = Mount(storage, 1, "a")
    (began, tell), (released, release) = os.pipe(), os.pipe()
    if (pid := os.fork()) == 0:
        mount.host.before = lambda: (os.write(tell, b"1"), os.read(released, 1))
        mount.volume.data.write(FREE_BLOCK, bytes(4096))
        os._exit(0)
    os.read(began, 1)
    mount.host.paths.append("new")
    keeper = threading.Thread(target=mount.key.keep)
    keeper.start()
    while keeper.is_alive() and f" -> FLOCK  ADVISORY  WRITE {os.getpid()} " not in Path("/proc/locks").read_text():
        keeper.join(0.01)
    is_early = any("new" in disk.keys for disk in storage.target.disks.values())
    os.write(release, b"1")
    os.waitpid(pid, 0)
    keeper.join()
    for fd in (began, tell, released, release):
        os.close(fd)
    assert not is_early
    assert all("new" in disk.keys for disk in storage.target.disks.values())


def test_no_key_stays_on_a_path_that_is_down(storage: Storage) -> None:
    Mount(storage, 1, "a")
    Mount(storage, 2, "b1", "b2")
    again = Mount(storage, 3, "b1", dead=2)
    assert storage.target.registered() == {1, 3}
    again.host.paths.append("b2")
    again.key.keep()
    again.host.paths.pop()
    again.key.leave()
    assert storage.target.registered() == {1}
    assert again.writes() == [False, False]


def test_a_host_mounts_after_a_crash_with_another_login(storage: Storage) -> None:
    Mount(storage, 1, "a")
    for login in range(2, 9):
        leave_key(storage, f"b/{login}", login)
    mount = Mount(storage, 9, "b/1", joins=False)
    mount.key.join(frozenset(range(2, 9)))
    assert storage.target.registered() == {1, 9}
    assert is_reserved(storage, "b/1") == [False, False]


def test_a_tool_writes_after_a_crash_with_another_login(storage: Storage) -> None:
    for rid, path in enumerate(("tool/2", "tool/3", "a", "b"), 1):
        Mount(storage, rid, path)
    assert storage.mkfs("-ff", io=Initiator(storage.target, "tool/1")) == 0
    assert storage.target.registered() == {PLACEHOLDER}


def test_the_reservation_persists_while_the_only_host_reregisters(storage: Storage) -> None:
    Mount(storage, 1, "a")
    mount, seen = Mount(storage, 2, "a", joins=False), set()
    mount.host.before = lambda: seen.update(disk.reserved for disk in storage.target.disks.values())
    Visitor(2, mount.volume.meta.logical_unit()).exclude_others()
    assert seen == {Reserved.FOR_REGISTRANTS}


def leave_key(storage: Storage, path: str, key: int) -> None:
    for name in storage.paths:
        storage.target.disks[os.stat(name).st_ino].keys[path] = key


@pytest.mark.parametrize("key", [0xA2, PLACEHOLDER], ids=["unknown", "placeholder"])
@pytest.mark.parametrize("is_older", [True, False], ids=["before_the_mount", "later"])
def test_a_fence_leaves_no_other_key_on_a_path_of_its_victim(storage: Storage, key: int, is_older: bool) -> None:
    leader = Mount(storage, 1, "a")
    if is_older:
        leave_key(storage, "b2", key)
    victim = Mount(storage, 2, "b1")
    if not is_older:
        leave_key(storage, "b2", key)
    leader.key.fence(0, victim.rid)
    assert is_reserved(storage, "b2") == [True, True]
    assert storage.target.registered() == {1}


def test_a_fence_removes_a_key_that_changes_concurrently(storage: Storage) -> None:
    for number, leader, victim in pairs(storage):
        disk = storage.target.disks[os.stat(storage.paths[1]).st_ino]
        disk.keys["b3"] = 0xA2

        def change(keys: dict[str, int] = disk.keys) -> None:
            if "b3" in keys:
                keys["b3"] = 0xA3

        happened = leader.at_command(number, change)
        leader.key.fence(0, victim.rid)
        assert storage.target.registered() == {leader.rid}
        if not happened:
            break


def test_a_fence_spares_only_unfenced_nodes_of_other_hosts(storage: Storage) -> None:
    leader = Mount(storage, 1, "a")
    for rid, path in enumerate(("b", "c", "d", "e"), 2):
        Mount(storage, rid, path)
    Mount(storage, 6, "f", dead=7)
    leave_key(storage, "b2", 7)
    FenceRecords(leader.volume.data, leader.volume.fsid).add(1, 4)
    assert leader.key.fence(0, 2, {2, 3, 4, 6, 7}) == {4, 5, 7}
    assert storage.target.registered() == {1, 3, 6}

    mounts = {1: "192.0.2.1", 2: "192.0.2.2", 3: "192.0.2.2", 4: "192.0.2.4", 5: "0.0.0.0"}
    assert of_other_hosts(mounts, 2, "192.0.2.4") == {1}
    assert of_other_hosts(mounts, 9, "192.0.2.2") == {1, 4}


@pytest.mark.long
@pytest.mark.parametrize("notices", [lambda mount: mount.key.keep(), Mount.writes], ids=["check", "write"])
def test_an_unknown_node_survives_a_fence(storage: Storage, notices: Callable[[Mount], object]) -> None:
    for is_fence_interrupted in (True, False):
        for number, leader, unknown in pairs(storage):
            fence, notice = partial(leader.key.fence, 0, 1000), partial(notices, unknown)
            interrupted, first, second = (leader, fence, notice) if is_fence_interrupted else (unknown, notice, fence)
            happened = interrupted.at_command(number, second)
            first()
            if not happened:
                break
            assert unknown.writes() == [True, True]

    # afterwards, a removal by hand counts again
    unknown.host.before = lambda: None
    fence()
    unknown.key.keep()
    unknown.volume.data.logical_unit().preempt(unknown.rid, unknown.rid)
    with pytest.raises(KeyRemoved):
        unknown.key.keep()


def test_an_unknown_node_survives_a_fence_that_fails(storage: Storage) -> None:
    for number, leader, unknown in pairs(storage):
        happened = leader.at_command(number, fail)
        with contextlib.suppress(ScoutfsError):
            leader.key.fence(0, 1000)
        if not happened:
            break
        assert unknown.writes() == [True, True]
        leader.key.fence(0, 1000, {unknown.rid})
        assert FenceRecords(leader.volume.data, leader.volume.fsid).read().epoch != SWEEPING


def test_a_node_starts_at_any_point_of_a_fence(storage: Storage) -> None:
    for number, leader, victim in pairs(storage):
        mount = Mount(storage, 1000 + number, "c", joins=False)
        happened = mount.at_command(number, partial(leader.key.fence, 0, victim.rid))
        mount.key.join(frozenset({2000 + number}))
        if not happened:
            break
        assert mount.writes() == [True, True]
    assert number > 10


def is_reserved(storage: Storage, through: str = "late") -> list[bool]:
    """Return for both devices if they refuse a write that was waiting in a host without a key."""
    volume, refused = storage.open(Initiator(storage.target, through)), []
    for path in (volume.meta.path, volume.data.path):
        with Device.open(path, writable=True, io=volume.meta.io) as device:
            try:
                device.write(FREE_BLOCK, bytes(4096))
                refused.append(False)
            except DeviceError:
                refused.append(True)
    return refused


def test_a_fence_persists_after_the_last_node_leaves_until_its_victim_is_dead(storage: Storage) -> None:
    leader, other = Mount(storage, 1, "a"), Mount(storage, 2, "b1", "b2")
    Mount(storage, 3, "c")
    leader.key.fence(0, 3, {2})
    leader.key.leave()
    assert storage.target.registered() == {2}
    other.key.leave()
    assert is_reserved(storage) == [True, True]
    assert other.writes() == [False, False]

    again = Mount(storage, 4, "b1")
    assert storage.target.registered() == {4}
    again.key.leave()
    assert is_reserved(storage) == [True, True]
    Mount(storage, 5, "c", dead=3).key.leave()
    assert storage.target.registered() == set()


def test_no_key_stays_after_the_fence_of_a_node_whose_host_is_back(storage: Storage) -> None:
    leader = Mount(storage, 1, "a")
    Mount(storage, 2, "b")
    again = Mount(storage, 3, "b", dead=2)
    leader.key.fence(0, 2)
    for mount in (leader, again):
        mount.key.leave()
    assert storage.target.registered() == set()


@pytest.mark.long
@pytest.mark.parametrize("fences_first", [True, False])
def test_a_fence_persists_when_nodes_leave_concurrently(storage: Storage, fences_first: bool) -> None:
    for number, leader, other in pairs(storage):
        victim = Mount(storage, 1000 + number, "c")
        if fences_first:
            leader.key.fence(0, victim.rid, {other.rid})

        def leaves(leader: Mount = leader, victim: Mount = victim) -> None:
            leader.key.fence(0, victim.rid)
            leader.key.leave()

        happened = other.at_command(number, leaves)
        other.key.leave()
        if not happened:
            break
        assert is_reserved(storage) == [True, True]
        assert storage.target.registered() == {PLACEHOLDER}
        Mount(storage, 2000, "c", dead=victim.rid)
    assert number > 10


def test_a_node_whose_flushes_would_be_dropped_does_not_join(storage: Storage, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(unit: ModelUnit) -> None:
        assert 1 in unit.read().keys  # without a key, the device would not tell
        raise ScoutfsError("no flushes")

    monkeypatch.setattr(ModelUnit, "check_cache", refuse)
    with pytest.raises(ScoutfsError, match="no flushes"):
        Mount(storage, 1, "a")
    assert storage.target.registered() == set()


def test_the_cache_is_checked_under_the_reservation_of_another_program(
    storage: Storage, monkeypatch: pytest.MonkeyPatch
) -> None:
    checked = []
    monkeypatch.setattr(ModelUnit, "check_cache", lambda unit: checked.append(unit.name))
    volume = storage.open(Initiator(storage.target, "a"))
    check_caches(storage.open())
    check_caches(volume)
    assert checked == []
    for disk in storage.target.disks.values():
        disk.reserved = Reserved.OTHERWISE
    check_caches(volume)
    assert checked == storage.paths


def test_a_host_has_only_one_writing_node(storage: Storage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scoutfs.mount.cluster.device_key._CLOSING_TIMEOUT", 0)
    first, second = (storage.open(Initiator(storage.target, "a")) for _ in range(2))
    check_key(first, 0)
    with pytest.raises(ScoutfsError, match="only one reservation key"):
        check_key(second, 0)
    first.close()
    check_key(second, 0)


def test_which_nodes_need_a_key(storage: Storage) -> None:
    volume = storage.open(Initiator(storage.target, "a"))
    options = ("rw", "ro,quorum_slot_nr=0", "ro", "ro,norecovery")
    assert [needs_key(volume, parse_options(text)) for text in options] == [True, True, True, False]
    assert not needs_key(storage.open(), parse_options("rw"))

    class Virtual(SystemIO):
        def place(self, fd: int) -> tuple[str, int]:
            return "device 1", 0

    with pytest.raises(ScoutfsError, match=r"fenced by persistent reservations, but .*change-fencing daemon"):
        needs_key(storage.open(Virtual()), parse_options("rw"))


def test_the_records_keep_the_latest_keys() -> None:
    block = RecordBlock(7)
    for key in range(1, KEYS_PER_BLOCK + 3):
        block = block.with_key(key)
    raw = block.build()
    assert raw[:48] == b"SCFENCED" + struct.pack("<5Q", 7, 2, 510, 511, 3)
    assert (len(raw), RecordBlock.parse(raw, 7), RecordBlock.parse(raw, 8)) == (4096, block, RecordBlock(8))


def test_a_failed_write_of_a_record_counts_as_a_failed_flush_of_the_node(
    storage: Storage, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*arguments: object, **options: object) -> int:
        raise OSError(errno.EIO, "writeback has failed")

    node = Mount(storage, 1, "a", joins=False)
    monkeypatch.setattr(node.host, "pwrite", fail)
    with pytest.raises(DeviceError):
        node.key.join(frozenset())
    assert node.volume.data.health.failed_flushes
