"""Checks before a mount: directory, devices, quorum slot, root directory.

All checks run before the first change.  A mount that is refused here has written, registered and started nothing.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Callable
from dataclasses import dataclass, replace

from scoutfs.advice import forced_unmount_advice
from scoutfs.errors import ScoutfsError
from scoutfs.fencing import daemon
from scoutfs.fencing.registration import HostIdentity, NodeRecord, live_mounts
from scoutfs.format.quorum import QuorumBlock
from scoutfs.host.addresses import is_local
from scoutfs.host.mount_table import mount_of, mount_table, mounted_at
from scoutfs.host.paths import mounts_directory
from scoutfs.host.threads import start_thread
from scoutfs.keys.ring import KeyRing
from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.metadata.damaged import Report
from scoutfs.mount.cluster.device_key import check_key, needs_key
from scoutfs.mount.cluster.shared_keys import checked_keys
from scoutfs.mount.cluster.slots import check_writable, find_slot
from scoutfs.mount.control.tree import NAME as CONTROL_NAME
from scoutfs.mount.fuse.root import RootDirectory, read_root
from scoutfs.mount.host import syscalls
from scoutfs.mount.options import MountOptions, check_combination
from scoutfs.quorum.slots import verify_slots
from scoutfs.storage.claims import Sharing
from scoutfs.storage.damaged import open_readable
from scoutfs.storage.system import SystemIO
from scoutfs.storage.volume import Volume

ANSWER_TIMEOUT = 5.0
"""Timeout in seconds for a FUSE filesystem that is already mounted on the directory."""

ENDING_TIMEOUT = 30.0
"""Seconds that a mount waits for the end of a killed one with the same quorum slot."""

_POLL = 0.02


@dataclass(frozen=True, slots=True)
class MountRequest:
    """Arguments of a mount command; `directory` is absolute.  `record`: record the options for mount(8)."""

    source: str
    directory: str
    options: MountOptions
    fake: bool = False
    verbose: bool = False
    record: bool = True
    namespace: str | None = None


@dataclass(frozen=True, slots=True)
class Prepared:
    """An open volume that can be mounted at `directory`, an absolute path without symbolic links.

    request: the request with its quorum slot, if that had to be found
    needs_key: the mount must call `register_key` before its first write
    shared_keys: contents of its key file
    """

    directory: str
    volume: Volume
    root: RootDirectory
    request: MountRequest
    needs_key: bool
    shared_keys: KeyRing


def prepare(request: MountRequest, say: Callable[[str], None], *, io: SystemIO | None = None) -> Prepared:
    """Check everything and open the volume; with `norecovery`, it may be damaged.

    Raises ScoutfsError or BlockError with the reason in one line.

    `say` receives messages for the user.
    """
    check_combination(request.options)
    directory = check_directory(request.directory, say)
    _check_log(request.options.log, directory)
    return prepare_volume(request, directory, say, io=io)


def prepare_volume(
    request: MountRequest, directory: str, say: Callable[[str], None], *, io: SystemIO | None = None
) -> Prepared:
    """Do the part of `prepare` that does not concern the directory."""
    source, metadata = request.source, request.options.metadev_path
    report: Report | None = None
    if request.options.norecovery:

        def report(text: str, lost: bool) -> None:
            say(text)

        volume = open_readable(source, metadata, report=report, sharing=Sharing.IF_FREE, io=io)
    else:
        volume = Volume.open(source, metadata, sharing=Sharing.SHARED, io=io)
    try:
        if request.options.finds_slot and not request.options.norecovery:
            request = replace(request, options=request.options.with_slot(find_slot(volume.super.quorum_config, say)))
        check_writable(volume, request.options)
        if not request.options.norecovery:
            check_not_a_copy(volume)
            check_direct(volume)
        check_slot(volume, request.options, say)
        shared_keys = KeyRing() if request.options.norecovery else checked_keys(volume, request.options.key_file)
        if not request.options.is_member and not request.options.norecovery:
            _note_missing_members(volume, say)
        if is_keyed := needs_key(volume, request.options):
            check_key(volume, ENDING_TIMEOUT)
        if not is_keyed or not request.options.local_fencing:
            check_fence_daemon(volume, request.options, say)
        return Prepared(directory, volume, read_root(volume, report), request, is_keyed, shared_keys)
    except DamagedBlock as error:
        volume.close()
        text = (
            "mount with ro,norecovery to read what is left, or copy it out with 'scoutfs cp -r [-m META] DEVICE /"
            " TARGET'"
        )
        raise ScoutfsError(f"{error}: the volume is damaged: {text}", errno.EIO) from error
    except BaseException:
        volume.close()
        raise


def check_directory(path: str, say: Callable[[str], None]) -> str:
    """Return the real path of the directory to mount on.  Raises ScoutfsError if nothing can be mounted there.

    A ScoutFS mount whose process is dead is detached first.
    """
    directory = _real_path(path)
    while (mounted := mounted_at(directory)) is not None and mounted.is_scoutfs:
        if _answers(directory):
            raise ScoutfsError(f"{directory}: a ScoutFS volume ({mounted.source}) is mounted here", errno.EBUSY)
        say(f"{directory}: unmounting {mounted.source}, whose mount process is dead")
        syscalls.detach(directory, lazy=True)
    try:
        status = os.stat(directory)
    except OSError as error:
        raise ScoutfsError(f"{path}: {error.strerror}", error.errno or errno.EIO) from error
    if not stat.S_ISDIR(status.st_mode):
        raise ScoutfsError(f"{path}: the mount point is not a directory", errno.ENOTDIR)
    return directory


def check_not_a_copy(volume: Volume) -> None:
    """Raise ScoutfsError (EBUSY) if a live mount of this host has the same volume on another device.

    The mounts of a snapshot or clone would join the cluster of the original, and write to other devices than it does.
    """
    for record in live_mounts(mounts_directory(), HostIdentity.current().boot_id):
        for device, place in zip((volume.meta, volume.data), record.places if record.fsid == volume.fsid else ()):
            if device.place != place:
                text = f"this volume is mounted at {record.mount_point} from {' and '.join(record.devices)}"
                remedy = "mount a copy only with ro,norecovery, and give all other mounts of a host the same devices"
                raise ScoutfsError(f"{device.path}: {text}: {remedy}", errno.EBUSY)


def check_direct(volume: Volume) -> None:
    """Raise ScoutfsError (EINVAL) if this host would cache an image file that other hosts write."""
    others = [slot.address for slot in volume.quorum_config.slots.values() if not is_local(slot.address)]
    for device in (volume.meta, volume.data):
        if others and not device.is_direct:
            text = (
                "its filesystem does not support O_DIRECT, so this host would miss writes by other hosts, such as"
                f" {others[0]}"
            )
            remedy = "use a block device or another filesystem; ro,norecovery reads a copy"
            raise ScoutfsError(f"{device.path}: {text}: {remedy}", errno.EINVAL)


def check_slot(volume: Volume, options: MountOptions, say: Callable[[str], None]) -> None:
    """Check that a member may run in the slot of the options, if there is one.  Raises ScoutfsError.

    A mount in this slot whose process was killed may have writes in flight: its end is awaited.
    """
    if not options.is_member:
        return
    verify_slots(volume.super.quorum_config, options.slot)
    start, is_announced = time.monotonic(), False
    while (record := _mount_in_slot(volume.fsid, options.slot)) is not None:
        waited = time.monotonic() - start
        is_ending = _is_ending(record)
        if not is_ending or waited > ENDING_TIMEOUT:
            raise ScoutfsError(_slot_refusal(record, is_ending=is_ending), errno.EADDRINUSE)
        if waited > 1.0 and not is_announced:
            say(f"quorum_slot_nr={record.slot}: waiting for the last writes of a killed node, {_pids(record)}")
            is_announced = True
        time.sleep(_POLL)


def _mount_in_slot(fsid: int, slot: int) -> NodeRecord | None:
    """Return the record of the live mount of this host that is the member in `slot`, None if there is none."""
    records = live_mounts(mounts_directory(), HostIdentity.current().boot_id)
    return next((record for record in records if record.fsid == fsid and record.slot == slot), None)


def _is_ending(record: NodeRecord) -> bool:
    """Return True if the mount process, which is the first one, has ended or was killed."""
    is_visible = record.host.pid_namespace == HostIdentity.current().pid_namespace
    return is_visible and bool(record.processes) and record.processes[0].is_ending


def _slot_refusal(record: NodeRecord, *, is_ending: bool) -> str:
    """Return why no other mount can be the member in the slot of `record`, and the remedy."""
    where = f" at {record.mount_point}" if record.mount_point else ""
    slot, by = f"quorum_slot_nr={record.slot}", f"by {_pids(record)}"
    if is_ending:
        remedy = "a device may be hung; see the kernel log"
        return f"{slot} of this volume was mounted{where} {by}, whose last writes have not returned: {remedy}"
    is_here = all(syscalls.shares_mount_namespace(process.pid) for process in record.processes)
    if record.mount_point and is_here and mounted_at(record.mount_point) is None:
        remedy = f"'umount.scoutfs {record.mount_point}' shows the reason and waits"
        return f"{slot} of this volume was mounted{where} {by}, and has not left yet: {remedy}"
    return f"{slot} of this volume is already mounted on this host,{where} {by}: unmount that, or choose another slot"


def _pids(record: NodeRecord) -> str:
    pids = " and ".join(str(process.pid) for process in record.processes)
    return f"process{'es' if len(record.processes) > 1 else ''} {pids}"


def _note_missing_members(volume: Volume, say: Callable[[str], None]) -> None:
    """Tell the user of a client that its files cannot be used yet, if no member may be running on any host."""
    slots = volume.super.quorum_config.slots
    blocks = volume.read_quorum_blocks(slots).values()
    if all(isinstance(block, QuorumBlock) and not block.may_be_running for block in blocks):
        addresses = ", ".join(f"{slot} at {address}" for slot, address in sorted(slots.items()))
        text = "no member of this volume is mounted, so file operations will block until one is"
        say(f"{text}: to mount as a member, add quorum_slot_nr=N; slots: {addresses}")


def _check_log(path: str | None, directory: str) -> None:
    """Raise ScoutfsError for a log on a ScoutFS mount, which may have to wait for the mount that writes the log."""
    if path is None:
        return
    real = os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))
    mount = mount_of(real, mount_table())
    if os.path.commonpath([real, directory]) == directory or (mount is not None and mount.is_scoutfs):
        text = "the log cannot be on a ScoutFS mount, because a blocked node could not write it"
        raise ScoutfsError(f"log={path}: {text}", errno.EINVAL)


def lacks_fence_daemon(volume: Volume, options: MountOptions) -> bool:
    """Return True for a member that may have to fence mounts of other hosts, if no fence daemon runs on this host."""
    slots = volume.quorum_config.slots
    members = (slot.address for slot in slots.values())
    return options.slot in slots and daemon.is_needed(slots[options.slot].address, members) and not daemon.is_running()


def check_fence_daemon(volume: Volume, options: MountOptions, say: Callable[[str], None]) -> None:
    """Warn a member that lacks a fence daemon."""
    if lacks_fence_daemon(volume, options):
        say(
            "warning: this node does not use persistent reservations, and scoutfs-fenced is not running on this host:"
            " if another host fails, the volume may block until you confirm that the other host is off; see"
            " scoutfs-fenced(8)"
        )


def _real_path(path: str) -> str:
    """Resolve symbolic links; at a mount point only the parent is resolved, because the mount may be dead."""
    absolute = os.path.abspath(path)
    parent = os.path.join(os.path.realpath(os.path.dirname(absolute)), os.path.basename(absolute))
    if mounted_at(parent) is not None:
        return parent
    return os.path.realpath(absolute)


def _answers(directory: str) -> bool:
    """Return True if the FUSE filesystem at `directory` has a process.  Raises ScoutfsError if the process hangs.

    The check runs in a thread, because a stopped process blocks it forever.  It opens a file, because attributes may
    come from the kernel's cache for a while after the process has died.
    """
    path = os.path.join(directory, os.fsdecode(CONTROL_NAME), "rid")
    results: list[bool] = []

    def ask() -> None:
        try:
            os.close(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
            results.append(True)
        except OSError as error:
            results.append(error.errno not in (errno.ENOTCONN, errno.ECONNABORTED))

    start_thread(ask).join(ANSWER_TIMEOUT)
    if not results:
        text = f"{directory}: a ScoutFS volume is mounted here, and its process is not responding"
        advice = forced_unmount_advice("it is neither stopped nor just slow")
        raise ScoutfsError(f"{text}: {advice}", errno.EBUSY)
    return results[0]
