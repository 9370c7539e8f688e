"""Persistent reservations on a mounted volume: the I/O shell around `reservation_rules`."""

import contextlib
import errno
import fcntl
import mmap
import os
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, MutableSequence, Sequence
from functools import partial
from typing import Any, cast

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import SMALL_BLOCK_SIZE, SUPER_BLKNO, BlockError, BlockHeader
from scoutfs.format.fence_records import DEAD_INDEX, EPOCH_INDEX, FORMER_NODES, RECORDS_BLKNO, TOOLS_INDEX, RecordBlock
from scoutfs.format.superblock import SuperBlock
from scoutfs.format.twins import InitiatorUse, build_initiators, initiator_id, initiator_offset, parse_initiators
from scoutfs.host import linux
from scoutfs.storage.device import Device
from scoutfs.storage.reservations.logical_units import NoReservations
from scoutfs.storage.reservations.reservation_rules import KeyRemoved, Recorded, Registrant, Reserved, Unit
from scoutfs.storage.system import SystemIO

_WRITER_MARK = (1 << 62) + 2
"""Offset of a marker byte past the end of any device.  The node that owns this host's reservation key locks it."""

_WRITES = frozenset({"pwrite", "pwritev", "discard", "flush"})


def is_image(device: Device) -> bool:
    """Return True if the device is a regular file, or a loop device backed by one."""
    return device.place.startswith("file ")


def distinct(meta: Device, data: Device) -> list[Device]:
    """Return the distinct devices of a volume: both, or only `meta` if they are parts of a single device."""
    return [meta] if meta.is_same_as(data) else [meta, data]


def require_reservations(devices: Sequence[Device], remedy: str) -> list[Unit]:
    """Return the logical unit of each device.

    Raises ScoutfsError (EOPNOTSUPP), with `remedy` in the message, if a device does not support reservations.
    """
    try:
        return [device.logical_unit() for device in devices]
    except NoReservations as error:
        text = f"the volume is fenced by persistent reservations, but {error}: {remedy}"
        raise ScoutfsError(text, errno.EOPNOTSUPP) from error


def fence_all_nodes(meta: Device, data: Device, fsid: int, *, release: bool = False) -> None:
    """Fence all nodes that have a key registered on the devices.  Raises ScoutfsError.

    The caller is an offline tool, and must have claimed the devices exclusively.

    release: release the reservation when the devices are closed, even if a fenced node might still try to write
    """
    records = FenceRecords(data, fsid)
    visitors = [device.visitor for device in distinct(meta, data) if device.visitor is not None]
    for visitor in visitors:
        if visitor.unit.read().reserved is Reserved.FOR_REGISTRANTS:
            visitor.exclude_others(partial(records.add, TOOLS_INDEX))
            visitor.stays_reserved = not release and records.read().needs_reservation


class FenceRecords:
    """Access to the fence records on a data device; see `format.fence_records`.  The methods raise DeviceError."""

    def __init__(self, data: Device, fsid: int) -> None:
        self._data = data
        self._fsid = fsid
        self._adding = threading.Lock()

    def read(self) -> Recorded:
        """Read all records.  Raises KeyRemoved if the device has been reformatted with another volume."""
        raw = self._data.read(SUPER_BLKNO * SMALL_BLOCK_SIZE, (DEAD_INDEX + 2) * SMALL_BLOCK_SIZE)
        first, *others = (raw[at : at + SMALL_BLOCK_SIZE] for at in range(0, len(raw), SMALL_BLOCK_SIZE))
        with contextlib.suppress(BlockError):
            if SuperBlock.parse(first).fsid != self._fsid:
                raise KeyRemoved(f"{self._data.path}: another volume was created on the device")
        *rings, epoch, dead = (RecordBlock.parse(block, self._fsid) for block in others)
        fenced = frozenset(key for ring in rings for key in ring.keys if key)
        return Recorded(fenced, epoch.count, frozenset(dead.keys))

    def fenced_by_tools(self) -> frozenset[int]:
        """Return the keys of the nodes that offline tools have fenced."""
        return frozenset(self._read(TOOLS_INDEX).keys) - {0}

    def add(self, index: int, key: int) -> None:
        """Durably add `key` to a record block.  `index` is a quorum slot, `TOOLS_INDEX` or `DEAD_INDEX`."""
        with self._adding:
            block = self._read(index)
            if not block.count:
                # A torn first write would adopt what an earlier user of the device has left in the other sectors.
                self._data.write((RECORDS_BLKNO + index) * SMALL_BLOCK_SIZE, bytes(SMALL_BLOCK_SIZE), durable=True)
            self._write(index, block.with_key(key))

    def inherit_fences(self) -> None:
        """Record that nodes which were fenced before these records began may still have writes in flight."""
        self.add(TOOLS_INDEX, FORMER_NODES)

    def add_dead(self, key: int) -> None:
        """Record that the node with this key is dead."""
        self.add(DEAD_INDEX, key)

    def begin_epoch(self, epoch: int | None = None) -> None:
        """Durably write the given epoch number, or a new random one."""
        if epoch is None:
            epoch = int.from_bytes(os.urandom(8))
        self._write(EPOCH_INDEX, RecordBlock(self._fsid, epoch))

    def initiator_use(self, name: str) -> InitiatorUse | None:
        """Return the last node that registered under an initiator name, or None if none is recorded."""
        return self._uses_beside(initiator_id(name)).get(initiator_id(name))

    def set_initiator_use(self, name: str, use: InitiatorUse) -> None:
        """Durably record the node that uses an initiator name.  A concurrent update by another host may undo this."""
        initiator = initiator_id(name)
        uses = self._uses_beside(initiator)
        uses.pop(initiator, None)
        block = build_initiators(uses | {initiator: use}, self._fsid)
        self._data.write(initiator_offset(initiator), block, durable=True)

    def _uses_beside(self, initiator: int) -> dict[int, InitiatorUse]:
        return parse_initiators(self._data.read(initiator_offset(initiator), SMALL_BLOCK_SIZE), self._fsid)

    def _read(self, index: int) -> RecordBlock:
        raw = self._data.read((RECORDS_BLKNO + index) * SMALL_BLOCK_SIZE, SMALL_BLOCK_SIZE)
        return RecordBlock.parse(raw, self._fsid)

    def _write(self, index: int, block: RecordBlock) -> None:
        self._data.write((RECORDS_BLKNO + index) * SMALL_BLOCK_SIZE, block.build(), durable=True)


class NodeKey:
    """A node's reservation key on its devices, shared with any processes that the node forks later.  Thread-safe.

    The methods block.  They raise ScoutfsError, specifically KeyRemoved if the node has been fenced.

    units: the logical units of the devices, from `require_reservations`
    address: IP address of the host, which is recorded with its initiator names
    initiators: the host's iSCSI initiator names and NVMe host IDs, each with the terms that its protocol uses
    """

    def __init__(
        self, meta: Device, data: Device, units: Sequence[Unit], *, fsid: int, rid: int, address: str = ""
    ) -> None:
        self._devices = distinct(meta, data)
        self._units = units
        self._rid = rid
        self._address = address
        self.initiators = {name: unit.vocabulary() for unit in units for name in sorted(unit.initiators())}
        # Open the device again, because writes through the node's open file wait for the lease and for a valid key.
        with contextlib.ExitStack() as stack:
            self._own_data = stack.enter_context(Device.open(data.path, writable=True, start=data.start, io=data.io))
            self._own_meta = stack.enter_context(Device.open(meta.path, start=meta.start, io=meta.io))
            self._writes = stack.enter_context(contextlib.closing(_ProcessesLock()))
            # Asynchronous writes have a lock of their own, which only a running event loop releases.  They could follow
            # each other without a gap, so a registration first closes a gate to them.
            self._submitted = stack.enter_context(contextlib.closing(_ProcessesLock()))
            self._gate = _ProcessesLock()
            stack.pop_all()
        self._own_data.health.share_failed_flushes(data.health)
        self._records = FenceRecords(self._own_data, fsid)
        shared = cast("MutableSequence[int]", memoryview(mmap.mmap(-1, 16)).cast("Q"))
        self._registrant = Registrant(rid, units, self._records, shared, partial(self._check_volume, fsid))
        self._sweeping = threading.Lock()

    @staticmethod
    def claim_host(meta: Device, data: Device) -> bool:
        """Try to become the only node on this host that may write to the devices, for as long as they stay open.

        Returns True on success.  A key belongs to a host, not to a process, so registering a new key would also let an
        earlier node on this host write again.
        """
        for device in distinct(meta, data):
            try:
                device.io.lock_bytes(device.descriptors[0], _WRITER_MARK, 1, exclusive=True)
            except BlockingIOError:
                return False
            # A node in another container locks different device files, but its exclusive open makes `hold` fail.
            device.hold()
        return meta.is_held and data.is_held

    @property
    def descriptors(self) -> tuple[int, ...]:
        """Open file descriptors, which a forked child must keep open when it closes all others."""
        locks = (self._writes.fd, self._submitted.fd, self._gate.fd)
        return (*self._own_meta.descriptors, *self._own_data.descriptors, *locks)

    def initiator_uses(self) -> dict[str, InitiatorUse]:
        """Return the last node that registered under each of this host's initiator names."""
        uses = {name: self._records.initiator_use(name) for name in self.initiators}
        return {name: use for name, use in uses.items() if use is not None}

    def may_have_writes(self, rid: int) -> bool:
        """Return True if writes from the node `rid` may still be pending on its host.

        This is the case if the node has a registered key or was fenced, unless its host has proved that it is dead.
        """
        recorded = self._records.read()
        keys = {key for device in self._devices for key in device.logical_unit().read().keys}
        return rid in (keys | recorded.fenced) - recorded.dead

    def join(self, dead: frozenset[int], check: Callable[[set[int]], None] = lambda keys: None) -> None:
        """Register the key; see `Registrant.join`.  Call `claim_host` first.

        From then on, a write that hits a reservation conflict tries to restore the registration and is retried.

        check: called with the keys on this host's paths before any of them is replaced; it may write, and may raise
        """
        try:
            check(self._registrant.take_free_paths())
            self._registrant.join(dead)
            for unit in self._units:
                unit.check_cache()
            self._record_initiators()
        except ScoutfsError:
            self._registrant.leave()
            raise
        for device in self._devices:
            device.io = cast("SystemIO", _KeyedIO(device.io, self._system_call, self._admit_write))

    def keep(self) -> bool:
        """Verify the key and the reservation, and restore them if necessary.  Return True if they were restored."""
        if self._registrant.is_in_order():
            self._record_initiators()
            return False
        self._mend(from_scratch=False)
        return True

    def fence(self, slot: int, victim: int, spared: Collection[int] = ()) -> set[int]:
        """Fence the node `victim`, and return once it can never write again.  Only the leader in `slot` may call this.

        spared: rids of nodes known to be on other hosts.  The keys of all other nodes are removed too, and the set of
            these keys is returned.
        """
        if victim == self._rid:
            raise ScoutfsError("it is this node itself")
        self.keep()
        self._registrant.fence(victim, lambda key: self._write(partial(self._records.add, slot, key)))
        with self._sweeping:
            return self._registrant.sweep(spared, lambda epoch: self._write(partial(self._records.begin_epoch, epoch)))

    def leave(self) -> None:
        """Unregister the key once the writes in flight have finished.  Errors from the devices are ignored."""
        with contextlib.suppress(ScoutfsError), self._writes.held(fcntl.LOCK_EX):
            self._registrant.leave()

    def close(self) -> None:
        """Close the descriptors, leaving the key registered."""
        self._own_meta.close()
        self._own_data.close()
        for lock in (self._writes, self._submitted, self._gate):
            lock.close()

    def _check_volume(self, fsid: int) -> None:
        for device in (self._own_meta, self._own_data):
            # The checksum is ignored, because a commit can tear this read.  It never changes the fsid.
            block = device.read(SUPER_BLKNO * SMALL_BLOCK_SIZE, SMALL_BLOCK_SIZE)
            if BlockHeader.parse(block[: BlockHeader.sizeof()]).fsid != fsid:
                raise KeyRemoved(f"{device.path}: the volume's superblock was overwritten")

    def _record_initiators(self) -> None:
        for name in self.initiators:
            use = self._records.initiator_use(name)
            if use is None or use.rid != self._rid:
                self._write(partial(self._records.set_initiator_use, name, InitiatorUse(self._rid, self._address)))

    def _mend(self, *, from_scratch: bool) -> None:
        with self._gate.held(fcntl.LOCK_EX), self._submitted.held(fcntl.LOCK_EX), self._writes.held(fcntl.LOCK_EX):
            self._registrant.mend(from_scratch=from_scratch)

    def _admit_write(self) -> Callable[[], None] | None:
        """Keep registrations away from an asynchronous write; see `SystemIO.admit_write`."""
        at_once = fcntl.LOCK_SH | fcntl.LOCK_NB
        with contextlib.suppress(OSError, ScoutfsError), self._gate.held(at_once):
            release = self._submitted.acquire(at_once)
            if self._registrant.may_write:
                return release
            release()
        return None

    def _write[Result](self, write: Callable[[], Result]) -> Result:
        """Run `write`, restoring the registration and retrying if it hits a reservation conflict.

        A conflict does not prove that the node was fenced: the path may be new, or the target may have restarted.
        """
        # There are three attempts.  The value says how to restore the registration if the attempt fails.
        for from_scratch in (False, True, None):
            try:
                with self._writes.held(fcntl.LOCK_SH):
                    if self._registrant.may_write:
                        return write()
            except (OSError, ScoutfsError) as error:
                if error.errno != errno.EBADE:
                    raise
            if from_scratch is not None:
                self._mend(from_scratch=from_scratch)
        raise ScoutfsError("the device refuses writes although it has the key of this node", errno.EIO)

    def _system_call[Result](self, write: Callable[[], Result]) -> Result:
        """Run a system call that writes.  Raises OSError, with EBADE only if the node has been fenced."""
        try:
            return self._write(write)
        except ScoutfsError as error:
            raise OSError(errno.EBADE if isinstance(error, KeyRemoved) else errno.EIO, str(error)) from error


class _KeyedIO:
    """Proxy for `SystemIO` that routes every write, discard and flush through a wrapper function."""

    def __init__(
        self, io: SystemIO, through: Callable[[Callable[[], Any]], Any], admit_write: Callable[[], Any]
    ) -> None:
        self.admit_write = admit_write
        self._io = io
        self._through = through

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._io, name)
        if name not in _WRITES:
            return method
        return lambda *arguments, **keywords: self._through(partial(method, *arguments, **keywords))


class _ProcessesLock:
    """Reader-writer lock shared by the threads of a process and of its children.  Released if the holder dies."""

    def __init__(self) -> None:
        try:
            self.fd = linux.memfd_create("scoutfs-writes")
        except OSError as error:
            raise _no_lock(error) from error
        # An flock belongs to an open file, so each holder needs its own descriptor, and must not use an inherited one.
        # These are the descriptors not currently in use, by pid.
        self._idle: defaultdict[int, list[int]] = defaultdict(list)

    @contextlib.contextmanager
    def held(self, kind: int) -> Iterator[None]:
        """Hold the lock; see `acquire`."""
        release = self.acquire(kind)
        try:
            yield
        finally:
            release()

    def acquire(self, kind: int) -> Callable[[], None]:
        """Lock as flock(2) does, and return the function that unlocks.  Raises ScoutfsError if no file is opened."""
        idle = self._idle[os.getpid()]
        try:
            fd = idle.pop()
        except IndexError:
            try:
                fd = os.open(f"/proc/self/fd/{self.fd}", os.O_RDONLY | os.O_CLOEXEC)
            except OSError as error:
                raise _no_lock(error) from error

        def release() -> None:
            fcntl.flock(fd, fcntl.LOCK_UN)
            idle.append(fd)

        try:
            fcntl.flock(fd, kind)
        except OSError:
            idle.append(fd)
            raise
        return release

    def close(self) -> None:
        for fd in (*self._idle.pop(os.getpid(), ()), self.fd):
            os.close(fd)


def _no_lock(error: OSError) -> ScoutfsError:
    return ScoutfsError(f"cannot open the write lock: {error.strerror}", error.errno or errno.EIO)
