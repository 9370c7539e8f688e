"""Random programs that share a few files, and report everything that they observe to the `Model`."""

import contextlib
import errno
import fcntl
import itertools
import os
import posixpath
import random
import struct
from collections.abc import Callable, Iterator
from typing import NamedTuple

from tests.mount.file_inode import PAGE
from tests.mount.requests import Failed
from tests.world.delays import TimedCalls
from tests.world.machine import Machine, NodeHistory
from tests.world.model import Model, Write
from tests.world.system_calls import RENAME_EXCHANGE, File, SystemCalls

DIRECTORIES = ("a", "b")
SPARSE_FILES = ("sparse", "a/sparse", "b/sparse")
CELLS = (0, 1, PAGE + 7, 2 * PAGE, 3 * PAGE - 1)
"""Offsets of the bytes of a sparse file that programs change."""
SPARSE_SIZE = 3 * PAGE
BOUNDARIES = (0, 1, PAGE, PAGE + 8, 2 * PAGE, SPARSE_SIZE)
"""Offsets at which holes and truncated files begin or end."""
LOGS = ("a/log", "b/log")
NAMES = ("name", "a/name", "b/name")
"""Names that programs replace and remove."""
SUBDIRECTORIES = ("directory", "a/directory")
"""Directories that programs create, replace and remove."""
RESIZED_FILES = ("resized", "b/resized")
"""Files with the same `CELLS`, which programs also truncate, and whose attributes they change."""
XATTR = b"user.value"
FIRST_OWNER = 2000
LOCK = "a/lock"
SHARED_LOCK = "b/lock"

REJOIN_TIME = 15.0
"""Seconds for which an idle program waits at most for a rejoin after the fault of its host has ended."""
FULL_TIME = 20.0
"""Seconds for which a program keeps a device full at most."""

_RECORD = struct.Struct("=8sQ")
_MAGIC = b"record: "


def create_files(calls: SystemCalls) -> None:
    """Create everything that the programs expect."""
    for directory in DIRECTORIES:
        calls.mkdir(directory)
    for path in (*SPARSE_FILES, *RESIZED_FILES, *LOGS, LOCK, SHARED_LOCK):
        with calls.opened(path, os.O_WRONLY | os.O_CREAT) as file:
            calls.truncate(file, SPARSE_SIZE if path in SPARSE_FILES else 0)
    calls.syncfs()


class KeptFile(NamedTuple):
    """File that a program keeps open between its actions.  `opener` is the node at the end of the open."""

    file: File
    path: str
    opener: NodeHistory


class Program:
    """One process on one mount.

    serials: source of numbers that are unique in the world
    """

    def __init__(self, calls: TimedCalls, host: Machine, model: Model, serials: itertools.count) -> None:
        self._calls = calls
        self._host = host
        self._model = model
        self._serials = serials
        self._world = host.world
        self._random = random.Random(host.scheduler.random.getrandbits(64))
        self._unsynced: list[tuple[str, Write]] = []
        """Its changes since its last error, each with the path whose sync covers it."""
        self._node = host.node
        """Node at the start of the current action."""
        self._kept: KeptFile | None = None

    def run(self, goes_on: Callable[[], bool], pause: float, *, locks: bool) -> None:
        """Do random actions with an average pause in seconds, until `goes_on` is false or the mount has ended.

        locks: False if the cluster has no file locks
        """
        actions = [self.read_cells, self.read_log, self.read_name, self.list_names, self.read_mapping]
        actions += [self.use_kept_file, self.read_resized, self.read_attributes, self.find_directory]
        if not self._node.is_read_only:
            actions += [self.write_cells, self.store_to_mapping, self.append, self.replace_name, self.remove_name]
            actions += [self.sync_later, self.punch_hole, self.resize, self.change_attribute, self.exchange_name]
            actions += [self.make_directory, self.remove_directory, self.use_directory, self.label_directory]
            if locks:
                actions.append(self.work_under_lock)
        # Each program has its own mix, so that rare combinations occur.
        weights = [self._random.random() ** 2 for _ in actions]
        while goes_on() and self._has_mount:
            self.attempt(self._random.choices(actions, weights)[0])
            self._world.sleep(self._random.expovariate(1 / pause))
            if self._unsynced and self._sometimes_outlast_fault():
                self.attempt(self.sync_later)
        self._close_kept_file()

    def keep_lock(self, goes_on: Callable[[], bool]) -> None:
        """Hold a shared lock as a server does, also through a fence, until `goes_on` is false or the mount ends."""

        def hold_shared_lock() -> None:
            with self._opened(SHARED_LOCK, os.O_RDONLY) as file:
                self._calls.lock(file, fcntl.F_RDLCK, is_flock=self._random.random() < 0.5)
                while goes_on() and self._has_mount:
                    self._world.sleep(0.5)

        self.attempt(hold_shared_lock)

    def fill_data_device(self) -> None:
        """Take all free blocks for a while.  The file has no name, so they return even if the node fails."""
        self._model.may_be_full = True
        with self._closing(self._calls.open_unnamed("")) as file:
            try:
                self._calls.preallocate_all(file)
            finally:
                self._world.sleep(FULL_TIME * self._random.random())

    def fill_metadata_device(self) -> None:
        """Do the same with extended attributes."""
        self._model.may_be_full = True
        with contextlib.ExitStack() as stack:
            try:
                while True:
                    file = stack.enter_context(self._closing(self._calls.open_unnamed("")))
                    for number in range(32):
                        self._calls.xattr(file.inode, "setxattr", b"user.%d" % number, bytes(60_000))
            finally:
                self._model.has_refused_space = True
                self._world.sleep(FULL_TIME * self._random.random())

    def read_everything(self) -> None:
        """Read all registers; no call may fail."""
        for path in SPARSE_FILES:
            self.read_cells(path)
        for path in LOGS:
            self.read_log(path)
        for path in NAMES:
            self.read_name(path)
            self.list_names(path)
        for path in RESIZED_FILES:
            self.read_resized(path)
            self.read_attributes(path)
        for path in SUBDIRECTORIES:
            self.find_directory(path)

    def attempt(self, action: Callable[[], None]) -> None:
        """Run an action, and report its failure."""
        self._node = self._current_node()
        started = self._world.now
        try:
            action()
        except Failed as failed:
            self._unsynced.clear()
            self._model.call_failed(self._node, started, failed, action.__name__)

    # -- bytes of sparse files -----------------------------------------------------------------------------------------

    def write_cells(self) -> None:
        path = self._random.choice(SPARSE_FILES)
        with self._opened(path, self._random.choice((os.O_WRONLY, os.O_RDWR))) as file:
            for offset in self._some_cells():
                value = self._new_byte()
                self._write(path, {(path, offset): value}, self._calls.write, file, offset, bytes([value]))
                self._sometimes_idle()
            self._sometimes_sync(path, file)

    def store_to_mapping(self) -> None:
        path = self._random.choice(SPARSE_FILES)
        with self._opened(path, os.O_RDWR) as file:
            for offset in self._some_cells():
                value = self._new_byte()
                self._write(path, {(path, offset): value}, self._access_mapping, file, offset, value, is_store=True)
                self._sometimes_idle()
            self._sometimes_sync(path, file)

    def read_cells(self, path: str = "") -> None:
        path = path or self._random.choice(SPARSE_FILES)
        # A node holds the cluster lock for a large direct read, but not for a small one.
        size = self._random.choice((SPARSE_SIZE + PAGE, 32 * PAGE))
        with self._opened(path, self._random.choice((os.O_RDONLY, os.O_RDONLY | os.O_DIRECT))) as file:
            for _ in range(self._random.randint(1, 2)):
                started = self._world.now
                data = bytearray(self._calls.read(file, 0, size))
                assert len(data) == SPARSE_SIZE, f"{self._host} has read {len(data)} bytes of {path}"
                self._judge_cells(path, data, started)
                self._sometimes_idle()

    def _judge_cells(self, path: str, data: bytearray, started: float) -> None:
        for offset in CELLS:
            self._read((path, offset), data[offset] or None, started)
            data[offset] = 0
        assert not any(data), f"{self._host} has read bytes from {path} that no program has written"

    def punch_hole(self) -> None:
        path = self._random.choice(SPARSE_FILES + RESIZED_FILES)
        start, end = sorted(self._random.sample(BOUNDARIES, 2))
        with self._opened(path, os.O_RDWR) as file:
            zeros = {(path, offset): None for offset in CELLS if start <= offset < end}
            self._write(path, zeros, self._calls.punch_hole, file, start, end)
            self._sometimes_sync(path, file)

    def read_mapping(self) -> None:
        path = self._random.choice(SPARSE_FILES)
        with self._opened(path, os.O_RDONLY if self._node.is_read_only else os.O_RDWR) as file:
            for offset in self._some_cells():
                started = self._world.now
                byte = self._access_mapping(file, offset)
                self._read((path, offset), byte[0] or None, started)
                self._sometimes_idle()

    def use_kept_file(self) -> None:
        """Use a descriptor and a mapping that stay open until they fail, as those of a server do."""
        if self._kept is None:
            path = self._random.choice(SPARSE_FILES)
            is_writable = not self._node.is_read_only and self._random.random() < 0.5
            file = self._calls.open(path, os.O_RDWR if is_writable else os.O_RDONLY)
            self._kept = KeptFile(file, path, self._current_node())
        self._sometimes_outlast_fault()
        file, path, opener = self._kept
        if self._random.random() < 0.5:
            # The old descriptor may then find pages that a new one has cached.
            self._node = self._current_node()
            self.read_cells(path)
        node = self._current_node()
        self._node = opener
        offset = self._random.choice(CELLS)
        started = self._world.now
        try:
            if self._random.random() < 0.5:
                byte = self._access_mapping(file, offset)
            else:
                byte = self._calls.read(file, offset, 1)
        except Failed:
            self._close_kept_file()
            raise
        self._model.used_file(opener, node, path)
        self._read((path, offset), byte[0] or None, started)

    def _close_kept_file(self) -> None:
        if self._kept is not None:
            with contextlib.suppress(Failed):
                self._calls.close(self._kept.file)
            self._kept = None

    def _access_mapping(self, file: File, offset: int, store: int = 0) -> bytes:
        """Return a byte of a mapping, after storing a nonzero one.  Raises Failed for SIGBUS."""
        byte = self._calls.access_mapping(file, offset, store)
        if not byte:
            raise Failed(errno.EFAULT, "SIGBUS")
        return byte

    # -- sizes and attributes ------------------------------------------------------------------------------------------

    def resize(self) -> None:
        """Truncate a file, and write to it, in any order."""
        path = self._random.choice(RESIZED_FILES)
        with self._opened(path, self._random.choice((os.O_WRONLY, os.O_RDWR))) as file:
            for offset in self._some_cells():
                if self._random.random() < 0.4:
                    size = self._random.choice(BOUNDARIES)
                    values = {("includes", path, cell): cell < size or None for cell in CELLS}
                    values |= {(path, cell): None for cell in CELLS if cell >= size}
                    self._write(path, values, self._calls.truncate, file, size)
                else:
                    value = self._new_byte()
                    values = {("includes", path, cell): True for cell in CELLS if cell <= offset}
                    self._write(path, values | {(path, offset): value}, self._calls.write, file, offset, bytes([value]))
                self._sometimes_idle()
            self._sometimes_sync(path, file)

    def read_resized(self, path: str = "") -> None:
        path = path or self._random.choice(RESIZED_FILES)
        started = self._world.now
        data = self._calls.read_file(path)
        self._judge_cells(path, bytearray(data.ljust(SPARSE_SIZE, b"\0")), started)
        for size in (len(data), self._calls.size(path)):
            for cell in CELLS:
                self._read(("includes", path, cell), cell < size or None, started)

    def change_attribute(self) -> None:
        path = self._random.choice(RESIZED_FILES)
        serial = next(self._serials)
        key = ("xattr", path)
        with self._opened(path, os.O_RDONLY) as file:
            match self._random.choice(("chown", "setxattr", "setxattr", "removexattr")):
                case "chown":
                    self._write(
                        path, {("owner", path): FIRST_OWNER + serial}, self._calls.chown, file, FIRST_OWNER + serial
                    )
                case "setxattr":
                    self._write(path, {key: serial}, self._calls.xattr, path, "setxattr", XATTR, _xattr_value(serial))
                case "removexattr":
                    with self._unless(errno.ENODATA, key, None):
                        self._write(path, {key: None}, self._calls.xattr, path, "removexattr", XATTR)
            self._sometimes_sync(path, file)

    def read_attributes(self, path: str = "") -> None:
        path = path or self._random.choice(RESIZED_FILES)
        started = self._world.now
        self._read(("owner", path), self._calls.owner(path) or None, started)
        with self._unless(errno.ENODATA, ("xattr", path), None):
            value = self._calls.xattr(path, "getxattr", XATTR)
            serial = _RECORD.unpack_from(value)[1]
            assert value == _xattr_value(serial), f"{self._host} has read a mixture of attributes from {path}"
            self._read(("xattr", path), serial, started)

    # -- logs ----------------------------------------------------------------------------------------------------------

    def append(self) -> None:
        path = self._random.choice(LOGS)
        with self._opened(path, os.O_WRONLY | os.O_APPEND) as file:
            for _ in range(self._random.randint(1, 3)):
                serial = next(self._serials)
                self._write(path, {(path, serial): True}, self._calls.write, file, 0, _RECORD.pack(_MAGIC, serial))
                self._sometimes_idle()
            self._sometimes_sync(path, file)

    def read_log(self, path: str = "") -> None:
        path = path or self._random.choice(LOGS)
        started = self._world.now
        data = self._calls.read_file(path)
        assert len(data) % _RECORD.size == 0, f"{self._host} has read {len(data)} bytes of {path}"
        records = list(_RECORD.iter_unpack(data))
        serials = {serial for magic, serial in records if magic == _MAGIC and (path, serial) in self._model.registers}
        assert len(serials) == len(records), f"{self._host} has read duplicate or invalid records: {path} {records}"
        for key in list(self._model.registers):
            if key[0] == path:
                self._read(key, key[1] in serials or None, started)

    # -- names ---------------------------------------------------------------------------------------------------------

    def replace_name(self) -> None:
        path = self._random.choice(NAMES)
        directory = path.rpartition("/")[0]
        serial = next(self._serials)
        self._write(directory, {("name", path): serial}, self._calls.move, self._new_file(serial), path)
        self._sometimes_sync(directory, None)

    def exchange_name(self) -> None:
        path = self._random.choice(NAMES)
        directory = path.rpartition("/")[0]
        serial = next(self._serials)
        own = self._new_file(serial)
        started = self._world.now
        with self._unless(errno.ENOENT, ("name", path), None):
            self._write(directory, {("name", path): serial}, self._calls.move, own, path, RENAME_EXCHANGE)
            old = int(self._calls.read_file(own))
            assert old != serial or self._node.may_have_lost_changes, f"{own} is unchanged on {self._host}"
            self._read(("name", path), old, started)
            self._sometimes_sync(directory, None)
        self._calls.unlink(own)

    def _new_file(self, serial: int) -> str:
        """Return the path of a new, synced file that contains a number.  Its name may be its second or a late one."""
        calls = self._calls
        path = self._new_path()
        match self._random.choice(("create", "create", "link", "O_TMPFILE")):
            case "create":
                calls.write_file(path, b"%d" % serial, syncs=True)
            case "link":
                first = self._new_path()
                calls.write_file(first, b"%d" % serial, syncs=True)
                calls.link(first, path)
                self._check_link_count(first, 2)
                calls.unlink(first)
            case "O_TMPFILE":
                with self._closing(calls.open_unnamed(self._random.choice(DIRECTORIES))) as file:
                    calls.write(file, 0, b"%d" % serial)
                    calls.fsync(file)
                    self._sometimes_idle()
                    calls.link(file.inode, path)
        self._check_link_count(path, 1)
        return path

    def _new_path(self) -> str:
        return posixpath.join(self._random.choice(("", *DIRECTORIES)), f"new.{next(self._serials)}")

    def _check_link_count(self, path: str, expected: int) -> None:
        count = self._calls.link_count(path)
        assert count == expected or self._node.may_have_lost_changes, f"{path} has {count} links on {self._host}"

    def remove_name(self) -> None:
        path = self._random.choice(NAMES)
        directory = path.rpartition("/")[0]
        with self._unless(errno.ENOENT, ("name", path), None):
            self._write(directory, {("name", path): None}, self._calls.unlink, path)
            self._sometimes_sync(directory, None)

    def read_name(self, path: str = "") -> None:
        path = path or self._random.choice(NAMES)
        started = self._world.now
        with self._unless(errno.ENOENT, ("name", path), None):
            data = self._calls.read_file(path)
            self._read(("name", path), int(data) if data.isdigit() else data, started)

    def list_names(self, path: str = "") -> None:
        path = path or self._random.choice(NAMES)
        directory, _, name = path.rpartition("/")
        started = self._world.now
        exists = name in self._calls.listdir(directory)
        self._model.read(("name", path), lambda value: (value is not None) == exists, self._node, started, exists)

    @contextlib.contextmanager
    def _unless(self, number: int, key: object, value: object) -> Iterator[None]:
        """Judge an error in the block as a read of a value from a register."""
        started = self._world.now
        try:
            yield
        except Failed as failed:
            # To keep submounts, a node that cannot read the volume confirms the names of cached directories.
            cannot_read = self._node.was_stopped_uncleanly or self._host.storage_failed_until > started
            if failed.errno != number or (number == errno.EEXIST and cannot_read):
                raise
            self._read(key, value, started)

    # -- directories ---------------------------------------------------------------------------------------------------

    def make_directory(self) -> None:
        """Create a directory in its place, or move a new one there."""
        path = self._random.choice(SUBDIRECTORIES)
        parent = path.rpartition("/")[0]
        key = ("name", path)
        with self._unless(errno.EEXIST, key, True), self._unless(errno.ENOTEMPTY, key, True):
            if self._random.random() < 0.5:
                self._write(parent, {key: True}, self._calls.mkdir, path)
            else:
                own = self._new_path()
                self._calls.mkdir(own)
                self._write(parent, {key: True}, self._calls.move, own, path)
            self._sometimes_sync(parent, None)

    def remove_directory(self) -> None:
        path = self._random.choice(SUBDIRECTORIES)
        parent = path.rpartition("/")[0]
        key = ("name", path)
        with self._unless(errno.ENOENT, key, None), self._unless(errno.ENOTEMPTY, key, True):
            self._write(parent, {key: None}, self._calls.rmdir, path)
            self._sometimes_sync(parent, None)

    def use_directory(self) -> None:
        """Keep a file in a directory for a while, during which nobody can remove or replace the directory."""
        path = f"{self._random.choice(SUBDIRECTORIES)}/{next(self._serials)}"
        try:
            self._calls.write_file(path, b"x")
        except Failed as failed:
            # As on ext4, this is also the error if the directory is replaced during the call.
            if failed.errno != errno.ENOENT:
                raise
        else:
            self._sometimes_idle()
            self._calls.unlink(path)

    def label_directory(self) -> None:
        """Make a call that locks a directory before it checks the permissions, and so blocks the expiry of dentries."""
        self._calls.xattr(self._random.choice(("", *DIRECTORIES)), "setxattr", XATTR, b"label")

    def find_directory(self, path: str = "") -> None:
        path = path or self._random.choice(SUBDIRECTORIES)
        started = self._world.now
        self._read(("name", path), self._calls.exists(path) or None, started)
        self.list_names(path)

    # -- syncs and locks -----------------------------------------------------------------------------------------------

    def sync_later(self) -> None:
        """Sync earlier changes as PostgreSQL does, through a new descriptor, or with syncfs(2)."""
        self._sometimes_idle()
        if self._unsynced and self._random.random() < 0.7:
            # Older changes were probably committed anyway.
            path = self._random.choice(self._unsynced[-2:])[0]
            if path in (*SPARSE_FILES, *RESIZED_FILES, *LOGS):
                with self._opened(path, os.O_RDONLY) as file:
                    self._sync(path, lambda: self._calls.fsync(file))
            else:
                self._sync(path, lambda: self._calls.sync_directory(path))
        else:
            self._sync(None, self._calls.syncfs)

    def work_under_lock(self) -> None:
        """Take the lock, idle, and then change a file that is opened by name, as SQLite does with its journal."""
        is_flock = self._world.scheduler.seed % 2 == 0
        with self._opened(LOCK, os.O_RDWR) as file:
            self._calls.lock(file, is_flock=is_flock, is_excused=self._model.may_lock_be_taken)
            holder = self._model.lock_granted(self._node)
            try:
                self._world.sleep(self._random.choice((0.01, 0.1, 1.0, 15.0)) * self._random.random())
                self._sometimes_outlast_fault()
                started = self._world.now
                with self._opened("b/journal", os.O_WRONLY | os.O_CREAT) as journal:
                    self._calls.write(journal, 0, b"x")
                    self._model.changed_under_lock(holder, started)
            finally:
                self._model.lock_released(holder)
            if self._random.random() < 0.5:
                self._calls.lock(file, fcntl.F_UNLCK, is_flock=is_flock)

    def _sometimes_sync(self, path: str, file: File | None) -> None:
        if self._random.random() < 0.4:
            if file is None:
                self._sync(path, lambda: self._calls.sync_directory(path))
            else:
                # fdatasync(2) need not cover attributes.
                data_only = path not in RESIZED_FILES and self._random.random() < 0.5
                self._sync(path, lambda: self._calls.fsync(file, data_only=data_only))

    def _sync(self, path: str | None, call: Callable[[], None]) -> None:
        """Sync the changes under a path, or all changes."""
        try:
            call()
        except Failed as failed:
            is_report_of_loss = failed.errno == errno.EIO and self._node.has_predecessor
            # syncfs(2) gives up after 25 seconds without a leader.
            if not (is_report_of_loss or (path is None and failed.errno == errno.ETIMEDOUT)):
                raise
            self._unsynced.clear()
            return
        writes = [write for covered_by, write in self._unsynced if path in (None, covered_by)]
        self._model.synced(writes)
        self._unsynced = [entry for entry in self._unsynced if not entry[1].is_durable]

    # -- helpers -------------------------------------------------------------------------------------------------------

    @property
    def _has_mount(self) -> bool:
        return self._calls.mount.is_attached and not self._calls.mount.connection.has_ended

    def _current_node(self) -> NodeHistory:
        """Return the latest node of the program's mount."""
        if self._host.linux is self._calls.mount and self._host.node is not None:
            return self._host.node
        return self._node

    def _opened(self, path: str, flags: int) -> contextlib.AbstractContextManager[File]:
        return self._closing(self._calls.open(path, flags))

    @contextlib.contextmanager
    def _closing(self, file: File) -> Iterator[File]:
        """Yield an open file; unlike most programs, this one checks the result of close(2)."""
        try:
            yield file
        except Failed:
            self._calls.close(file)
            raise
        # Not in a `finally` clause, where an error of close(2) would replace the verdict of the model.
        self._calls.close(file)

    def _write(
        self,
        covered_by: str,
        values: dict[object, object],
        call: Callable[..., object],
        *arguments: object,
        is_store: bool = False,
    ) -> None:
        writes = self._model.write(values, self._node, lambda: call(*arguments), is_store=is_store)
        self._unsynced += [(covered_by, write) for write in writes]

    def _read(self, key: object, seen: object, started: float) -> None:
        self._model.read(key, lambda value: value == seen, self._node, started, seen)

    def _some_cells(self) -> list[int]:
        return self._random.choices(CELLS, k=self._random.randint(1, 3))

    def _new_byte(self) -> int:
        return next(self._serials) % 255 + 1

    def _sometimes_idle(self) -> None:
        """Idle now and then, so that faults find open files, mappings and unsynced changes."""
        if self._random.random() < 0.1:
            self._world.sleep(self._random.choice((0.1, 2.0, 10.0)) * self._random.random())
        self._sometimes_outlast_fault()

    def _sometimes_outlast_fault(self) -> bool:
        """If the host has a fault, mostly stay idle until it ends or the node has rejoined.  Return True if so.

        A program that keeps working gets an error, and so learns of a fence.  The dangerous one notices nothing.
        """
        host = self._host
        if not (host.has_fault or self._node.may_have_lost_changes) or self._random.random() < 0.3:
            return False
        while host.has_fault:
            self._world.sleep(0.5)
        deadline = self._world.now + self._random.choice((1.0, REJOIN_TIME, REJOIN_TIME))
        while self._node.may_have_lost_changes and host.node is self._node and self._world.now < deadline:
            self._world.sleep(0.5)
        return True


def _xattr_value(serial: int) -> bytes:
    """Return a value that takes one item or several, depending on the number that it repeats."""
    return _RECORD.pack(_MAGIC, serial) * (1, 20, 300)[serial % 3]
