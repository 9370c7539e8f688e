"""Checks before a mount: directory, devices, quorum slot, root directory.

All checks run before the first change.  A mount that is refused here has written, registered and started nothing.
"""

import errno
import mmap
import os
import stat
import time
from collections.abc import Callable
from dataclasses import dataclass, replace

from scoutfs.advice import forced_unmount_advice
from scoutfs.errors import ScoutfsError
from scoutfs.fencing import daemon
from scoutfs.fencing.registration import HostIdentity, NodeRecord, live_mounts
from scoutfs.files.replayed import with_logs_replayed
from scoutfs.format.quorum import QuorumBlock
from scoutfs.host.addresses import is_local
from scoutfs.host.mount_table import mount_of, mount_table, mounted_at
from scoutfs.host.paths import mounts_directory
from scoutfs.host.sizes import size_text
from scoutfs.host.threads import start_thread
from scoutfs.keys.current import CurrentKeys
from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.metadata.damaged import Report
from scoutfs.mount.callers import call_numbers
from scoutfs.mount.callers.threads import is_tracing_forbidden
from scoutfs.mount.cluster.device_key import check_caches, check_key, needs_key
from scoutfs.mount.cluster.shared_keys import checked_keys
from scoutfs.mount.cluster.slots import check_writable, find_slot
from scoutfs.mount.control.tree import NAME as CONTROL_NAME
from scoutfs.mount.fuse.root import RootDirectory, read_root
from scoutfs.mount.host import syscalls
from scoutfs.mount.options import MountOptions, check_combination
from scoutfs.mount.session.guardian import abort_killed_nodes
from scoutfs.quorum.slots import verify_slots
from scoutfs.storage.claims import Sharing
from scoutfs.storage.damaged import open_readable
from scoutfs.storage.device import DeviceError
from scoutfs.storage.system import SystemIO
from scoutfs.storage.volume import Volume

ANSWER_TIMEOUT = 5.0
"""Timeout in seconds for a FUSE filesystem that is already mounted on the directory."""

ENDING_TIMEOUT = 30.0
"""Seconds to wait for a killed node in the same quorum slot to finish its last writes."""

TESTED_PAGE_SIZE = 4096
"""The only page size, in bytes, with which the rules for cached and mapped pages have been tested."""

_POLL = 0.02


@dataclass(frozen=True, slots=True)
class MountRequest:
    """Arguments of a mount command.

    directory: absolute path of the mount point
    fake: run the checks, but do not mount
    record: record the options in libmount's table, for mount(8)
    namespace: mount namespace to enter first; None for the current one
    """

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

    request: the request, with `quorum_slot_nr=auto` resolved to a slot
    needs_key: the node must call `register_key` before its first write
    shared_keys: the keys of the key file, or else those of the volume
    """

    directory: str
    volume: Volume
    root: RootDirectory
    request: MountRequest
    needs_key: bool
    shared_keys: CurrentKeys


def prepare(request: MountRequest, say: Callable[[str], None], *, io: SystemIO | None = None) -> Prepared:
    """Run all checks and open the volume.  With `norecovery`, a damaged volume is accepted.

    Raises ScoutfsError or BlockError with the reason in one line.

    say: receives messages for the user
    """
    check_combination(request.options)
    check_platform(request.options, mmap.PAGESIZE, say)
    abort_killed_nodes()
    directory = check_directory(request.directory, say)
    _check_log(request.options.log, directory)
    return prepare_volume(request, directory, say, io=io)


def prepare_volume(
    request: MountRequest, directory: str, say: Callable[[str], None], *, io: SystemIO | None = None
) -> Prepared:
    """Run the checks of `prepare` that do not concern the mount point, and open the volume."""
    source = request.source
    metadata = request.options.metadev_path
    report: Report | None = None
    if request.options.norecovery:

        def report(text: str, lost: bool) -> None:
            say(text)

        volume = open_readable(source, metadata, report=report, sharing=Sharing.IF_FREE, io=io)
        volume = with_logs_replayed(volume, report)
    else:
        volume = _open_for_cluster(source, metadata, io)
    try:
        if request.options.finds_slot and not request.options.norecovery:
            request = replace(request, options=request.options.with_slot(find_slot(volume.super.quorum_config, say)))
        if not request.options.norecovery:
            check_writable(volume)
            check_not_a_copy(volume)
            check_direct(volume)
        check_slot(volume, request.options, say)
        shared_keys = CurrentKeys() if request.options.norecovery else checked_keys(volume, request.options.key_file)
        if not request.options.is_member and not request.options.norecovery:
            _note_missing_members(volume, say)
        is_keyed = needs_key(volume, request.options)
        if is_keyed:
            check_key(volume, ENDING_TIMEOUT)
        elif not request.options.norecovery:
            check_caches(volume)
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


def _open_for_cluster(source: str, metadata: str | None, io: SystemIO | None) -> Volume:
    """Open a volume for writing.  If a device can only be read, the error says how to do that."""
    try:
        return Volume.open(source, metadata, sharing=Sharing.SHARED, io=io)
    except DeviceError as error:
        if error.errno not in (errno.EROFS, errno.EACCES, errno.EPERM) or not os.access(error.path, os.R_OK):
            raise
        remedy = "every node of a cluster needs write access; mount with ro,norecovery to read the volume as it is"
        raise ScoutfsError(f"{error}: {remedy}", error.errno) from error


def check_platform(options: MountOptions, page_size: int, say: Callable[[str], None]) -> None:
    """Raise ScoutfsError (EOPNOTSUPP) for a cluster node with an untested page size; warn of a 32-bit build.

    page_size: in bytes
    """
    if page_size != TESTED_PAGE_SIZE and not options.norecovery:
        text = f"this kernel has pages of {size_text(page_size)}, and clusters have been tested only with 4 KiB"
        raise ScoutfsError(f"{text}: boot a kernel with 4 KiB pages, or mount with ro,norecovery", errno.EOPNOTSUPP)
    if not call_numbers.ARE_KNOWN:
        say(
            "warning: a 32-bit node recognizes no system calls, so programs that share a file across hosts or wait"
            " for offline data may block or fail: use a 64-bit host for them; see mount.scoutfs(8)"
        )
    if is_tracing_forbidden() and not options.norecovery:
        say(
            "warning: kernel.yama.ptrace_scope=3 hides the system calls and memory of programs from the node, so some"
            " ioctls fail with EPERM, and a truncate can fail with EAGAIN: set it to 2, and reboot"
        )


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
    """Raise ScoutfsError (EBUSY) if a running node of this host has the same volume on a different device.

    A node on a snapshot or clone would join the cluster of the source volume, but write to different devices.
    """
    for record in live_mounts(mounts_directory(), HostIdentity.current().boot_id):
        if record.fsid != volume.fsid:
            continue
        for device, place in zip((volume.meta, volume.data), record.places):
            if device.place != place:
                text = f"this volume is mounted at {record.mount_point} from {' and '.join(record.devices)}"
                remedy = "mount a copy only with ro,norecovery, and give all other mounts of a host the same devices"
                if not all(map(os.path.exists, record.devices)):
                    remedy = forced_unmount_advice("the device of that mount is gone, as after an iSCSI logout")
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
    """Check that a member can run in the requested quorum slot, if there is one.  Raises ScoutfsError.

    If the slot's previous node was killed, it may still have writes in flight, so this waits for it to exit.
    """
    if not options.is_member:
        return
    verify_slots(volume.super.quorum_config, options.slot)
    start = time.monotonic()
    is_announced = False
    while (record := _node_in_slot(volume.fsid, options.slot)) is not None:
        waited = time.monotonic() - start
        is_ending = _is_ending(record)
        if not is_ending or waited > ENDING_TIMEOUT:
            raise ScoutfsError(_slot_refusal(record, is_ending=is_ending), errno.EADDRINUSE)
        if waited > 1.0 and not is_announced:
            say(f"quorum_slot_nr={record.slot}: waiting for the last writes of a killed node, {_pids(record)}")
            is_announced = True
        time.sleep(_POLL)


def _node_in_slot(fsid: int, slot: int) -> NodeRecord | None:
    """Return the record of the running node on this host that holds `slot`; None if there is none."""
    records = live_mounts(mounts_directory(), HostIdentity.current().boot_id)
    return next((record for record in records if record.fsid == fsid and record.slot == slot), None)


def _is_ending(record: NodeRecord) -> bool:
    """Return True if the node's mount process, which is first in the record, has exited or was killed."""
    is_visible = record.host.pid_namespace == HostIdentity.current().pid_namespace
    return is_visible and bool(record.processes) and record.processes[0].is_ending


def _slot_refusal(record: NodeRecord, *, is_ending: bool) -> str:
    """Return the message that explains why the slot of `record` is taken, and what to do about it."""
    where = f" at {record.mount_point}" if record.mount_point else ""
    slot = f"quorum_slot_nr={record.slot}"
    by = f"by {_pids(record)}"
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
    """Warn that a client's files cannot be used yet, if the quorum blocks show that no member is running."""
    slots = volume.super.quorum_config.slots
    blocks = volume.read_quorum_blocks(slots).values()
    if all(isinstance(block, QuorumBlock) and not block.may_be_running for block in blocks):
        addresses = ", ".join(f"{slot} at {address}" for slot, address in sorted(slots.items()))
        text = "no member of this volume is mounted, so file operations will block until one is"
        remedy = "to read a copy, use ro,norecovery; to mount as a member, add quorum_slot_nr=N"
        say(f"{text}: {remedy}; slots: {addresses}")


def _check_log(path: str | None, directory: str) -> None:
    """Raise ScoutfsError if the log file is on a ScoutFS mount, where writing it could block on the node itself."""
    if path is None:
        return
    real = os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))
    mount = mount_of(real, mount_table())
    if os.path.commonpath([real, directory]) == directory or (mount is not None and mount.is_scoutfs):
        text = "the log cannot be on a ScoutFS mount, because a blocked node could not write it"
        raise ScoutfsError(f"log={path}: {text}", errno.EINVAL)


def lacks_fence_daemon(volume: Volume, options: MountOptions) -> bool:
    """Return True if this is a member that may have to fence other hosts, and this host runs no fence daemon."""
    slots = volume.quorum_config.slots
    members = (slot.address for slot in slots.values())
    return options.slot in slots and daemon.is_needed(slots[options.slot].address, members) and not daemon.is_running()


def check_fence_daemon(volume: Volume, options: MountOptions, say: Callable[[str], None]) -> None:
    """Print a warning if this is a member that lacks a fence daemon."""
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
    """Return True if the process of the mount at `directory` is alive.  Raises ScoutfsError if the process hangs.

    The check runs in a thread, because it blocks forever if the process is stopped.  It opens a file, because the
    kernel may serve cached attributes for a while after the process has died.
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
