"""The archiver's handle on a volume: its policy, its target, and the locks and notes that all hosts share.

A *note* is a small JSON object of the archiver's state, stored in an xattr of the lock file `RECORDS`.

All requests go through one file descriptor of a regular file.  A fence hands the node's locks to others, and also
invalidates that descriptor permanently.  A stalled archiver therefore cannot change the volume after another host has
taken over.
"""

import errno
import fcntl
import json
import logging
import os
import secrets
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any, BinaryIO

from scoutfs.api import Description, MountedVolume, ScoutfsError
from scoutfs.archive.files import key_note, lock_files, orders
from scoutfs.archive.files.bandwidth import parse_schedule
from scoutfs.archive.files.clock import HostClock
from scoutfs.archive.files.lock_files import FOLDER, PACKS, RECORDS, ROOT_INO, SERVICE, SPACE
from scoutfs.archive.files.marks import PREFIX
from scoutfs.archive.files.orders import ArchiveOrder
from scoutfs.archive.files.policy import XATTR, Policy
from scoutfs.archive.files.quotas import QuotaLimits, current_limits
from scoutfs.archive.files.throttle import Throttle
from scoutfs.archive.targets.cipher import ArchiveKey
from scoutfs.archive.targets.encrypted import KEY_IS_LOST, EncryptedTarget, marker_of
from scoutfs.archive.targets.targets import DirectoryTarget, Target, TargetError, UploadLog, no_upload_log
lazy from scoutfs.archive.targets.s3 import S3Target

GONE = errno.ENOENT, errno.ESTALE
"""Errno values which mean that a file was deleted or changed concurrently."""

_HOLDER = "holder"
"""Field in every note that identifies the volume and inode it was written to, so that copied notes are ignored."""
_UPLOAD_NOTE = "upload."
_UPLOAD_NUMBERS = 1 << 62
_FLOCK = struct.Struct("hhqqi4x")
"""`struct flock` of Linux: type, whence, start, length and PID."""

MODULE_LEADS = (
    "the leader runs the kernel module, which has no file locks: mount a quorum slot with mount.scoutfs, whose member"
    " then takes over; if it does not, unmount the volume on the leader's host"
)
"""Reason why the background jobs cannot run, and the remedy."""

_log = logging.getLogger(__name__)


class ArchivedVolume(MountedVolume):
    """Volume at the mount point `root`, called `name` in messages.  Raises ScoutfsError and OSError.

    on_wait: called before blocking on a lock
    """

    last_tenure: tuple[float, tuple[str, ...], Target] | None = None
    """Uptime and result of the latest proof by `catalog.proven_tenure`."""

    def __init__(self, root: str, name: str = "", on_wait: Callable[[], None] = lambda: None) -> None:
        self.root = Path(root)
        self.name = name or root
        self.fsid = read_fsid(root)
        self.clock = HostClock()
        self._on_wait = on_wait
        with MountedVolume(root, self.name) as whole:
            self._lock_files = lock_files.provide(whole, self.root, self.name, self.fsid)
            with open(whole.open(self._lock_files[RECORDS]), "rb") as records:
                super().__init__(f"/proc/self/fd/{records.fileno()}", self.name, forces_commits=False)
        self.own_inos = set(self._lock_files.values())
        self.has_cluster_locks = has_cluster_locks(root)
        self._target: tuple[tuple[str, ...], Target] | None = None
        self._opening = threading.Lock()
        self._limits = QuotaLimits()
        self.stored_policy: Policy | None = None
        self.throttle = Throttle(self)
        self.refresh()

    def sync(self) -> None:
        """Commit all changes of this node.

        Like every request, this fails if the node was fenced after the volume was opened.  Writes that were lost in an
        earlier fence belong to other programs, and are not reported.
        """
        self.commit()

    def refresh(self) -> None:
        """Bring the view of committed inodes up to date, and reload the policy and the orders."""
        xattrs = root_xattrs(self)
        self.is_paused = order_in(xattrs, orders.PAUSED, self.fsid) is not None
        self.is_leaving = order_in(xattrs, orders.LEAVING, self.fsid) is not None
        self.stored_policy = policy_in(xattrs, self.fsid)

    def give_order(self, name: bytes) -> None:
        """Store and commit the order `PAUSED` or `LEAVING`.  Other processes follow it after their next `refresh`."""
        given = order_in(root_xattrs(self), name, self.fsid)
        order = given or ArchiveOrder(self.fsid, self.policy.archive, int(self.clock.now()))
        self._set_on_root(name, order.build())

    def end_order(self, name: bytes) -> None:
        """Undo `give_order`."""
        self._set_on_root(name, None)

    def bandwidth(self) -> int | None:
        """Return the cluster's present limit in bytes per second: 0 in a pause, and None if there is none."""
        return 0 if self.is_paused else parse_schedule(self.policy.bandwidth).at(self.clock.now())

    @property
    def policy(self) -> Policy:
        """The policy as of the last `refresh`.  Raises ScoutfsError if the volume has no archive."""
        if self.stored_policy is None:
            raise no_archive(self.name)
        return self.stored_policy

    def limits(self) -> QuotaLimits:
        """Return the current quota limits.  While they are unchanged, this takes one request for any number of them."""
        limits = current_limits(self, self._limits)
        self._limits = limits
        return limits

    def set_policy(self, policy: Policy) -> None:
        """Store and commit a policy, stamped with this volume's fsid.  The caller holds `RECORDS`."""
        self._set_on_root(XATTR, policy._replace(fsid=self.fsid).build())

    def _set_on_root(self, name: bytes, value: bytes | None) -> None:
        self.set_hidden(ROOT_INO, {name: value})
        self.sync()
        self.refresh()

    @property
    def target(self) -> Target:
        """The target that the current policy specifies."""
        with self._opening:
            policy = self.policy
            if self._target is None or self._target[0] != policy.location:
                if self._target:
                    self._target[1].retire()
                self._target = policy.location, open_target(policy, self.key(policy.archive), self.logged_upload)
            return self._target[1]

    def key(self, archive: str) -> ArchiveKey | None:
        """Return the key of an encrypted archive, or None if the volume does not have it."""
        return key_note.key_in(self.note(key_note.NOTES + archive), archive)

    def set_key(self, key: ArchiveKey, *, is_tried: bool) -> None:
        """Store and commit a key.  `is_tried` says that it has just come from a recovery key, and has worked."""
        records = self.describe(self._lock_files[RECORDS])
        if records is None or records.inode.uid or records.inode.mode & 0o077:
            path = f"{self.name}/{FOLDER}/{RECORDS}"
            remedy = "clear its retention flag, and give it to root with the mode 0600"
            raise ScoutfsError(f"other users could read the key in {path}: {remedy}", errno.EPERM)
        self.set_note(key_note.NOTES + key.archive, secret=key.secret.hex(), tried=self.clock.now() * is_tried)
        self.sync()

    @contextmanager
    def locked(self, name: str, kind: int = fcntl.LOCK_EX) -> Iterator[None]:
        """Hold one of `LOCKS` across all threads and hosts.  Taking it also refreshes the volume."""
        with self.lock_file(name) as file:
            try:
                fcntl.flock(file, kind | fcntl.LOCK_NB)
            except BlockingIOError:
                self._on_wait()
                fcntl.flock(file, kind)
            self.refresh()
            yield

    @contextmanager
    def uploading(self, pack: str) -> Iterator[None]:
        """Mark a pack as being uploaded, so that no collector treats it as unreferenced.  This never blocks."""
        with self.holding_byte(PACKS, upload_number(pack)):
            self.refresh()
            yield

    def uploads(self) -> set[int]:
        """Return the `upload_number` of each upload in progress.  One that starts or ends meanwhile may be missed."""
        return self.held_bytes(PACKS)

    @contextmanager
    def holding_byte(self, name: str, offset: int) -> Iterator[None]:
        """Hold a shared lock on one byte of one of `LOCKS`.  This never blocks."""
        with self.lock_file(name) as file:
            range_lock(file, fcntl.F_OFD_SETLK, fcntl.F_RDLCK, offset, 1)
            yield

    def held_bytes(self, name: str) -> set[int]:
        """Return the offsets below 2^62 for which any process is `holding_byte`."""
        found = set[int]()
        unsearched = [range(_UPLOAD_NUMBERS)]
        with self.lock_file(name) as file:
            while unsearched:
                part = unsearched.pop()
                kind, start = range_lock(file, fcntl.F_OFD_GETLK, fcntl.F_WRLCK, part.start, len(part))
                if kind == fcntl.F_UNLCK:
                    continue
                if start not in part:
                    text = f"another program has locked {self.name}/{FOLDER}/{name}: see scoutfs locks -a DIR"
                    raise ScoutfsError(text, errno.EBUSY)
                found.add(start)
                unsearched += filter(None, [range(part.start, start), range(start + 1, part.stop)])
        return found

    @contextmanager
    def logged_upload(self, name: str) -> Iterator[Callable[[str | None], None]]:
        """Keep a note of an upload in parts, and a lock that shows that it is running.  This is an `UploadLog`."""
        token = secrets.token_hex(16)

        def log(upload: str | None) -> None:
            if upload is None:
                self.remove_note(_UPLOAD_NOTE + token)
            else:
                self.set_note(_UPLOAD_NOTE + token, object=name, upload=upload)

        with self.uploading(token):
            log("")
            yield log

    def abort_abandoned_uploads(self) -> None:
        """Abort the uploads whose process has died, or could not reach the target.  Raises TargetError."""
        # An upload takes its lock before it writes its note, so read the notes first.
        notes = self.notes(_UPLOAD_NOTE)
        running = self.uploads() if notes else set()
        for name, note in notes.items():
            if upload_number(name.removeprefix(_UPLOAD_NOTE)) in running:
                continue
            try:
                if note:
                    self.target.abort(note["object"], note["upload"])
            except TargetError as error:
                if error.may_pass:
                    raise
                _log.warning("%s: the upload of %s is left to a lifecycle rule: %s", self.name, note["object"], error)
            self.remove_note(name)

    @contextmanager
    def offering(self) -> Iterator[None]:
        """Tell other hosts that this one can reach the target, and so run the background jobs.  This never blocks."""
        with self.holding_byte(SERVICE, 0):
            yield

    @contextmanager
    def creating_offline_files(self) -> Iterator[None]:
        """Keep the archive from being detached.  Raises ScoutfsError if that has just happened."""
        with self.locked(SPACE, fcntl.LOCK_SH) if self.has_cluster_locks else nullcontext():
            if self.stored_policy is None:
                raise no_archive(self.name)
            if self.is_leaving and not self.has_cluster_locks:
                raise ScoutfsError(
                    f"{self.name} is leaving its archive, and has local_lock: use another host", errno.ENOLCK
                )
            yield

    def has_offer(self) -> bool:
        """Return True if any service is `offering`."""
        with self.lock_file(SERVICE) as file:
            return range_lock(file, fcntl.F_OFD_GETLK, fcntl.F_WRLCK, 0, 1)[0] != fcntl.F_UNLCK

    def note(self, name: str) -> dict[str, Any]:
        """Return the fields of a note, which any host may have written, or {} if it is not set."""
        return read_note(self.describe(self._lock_files[RECORDS]), self.fsid, name)

    def notes(self, start: str) -> dict[str, dict[str, Any]]:
        """Return {name: fields} for the notes whose names begin with `start`."""
        return read_notes(self.describe(self._lock_files[RECORDS]), self.fsid, start)

    def remove_note(self, name: str) -> None:
        """Remove a note together with its name."""
        self.set_hidden(self._lock_files[RECORDS], {PREFIX + name.encode(): None})

    def set_note(self, name: str, **fields: Any) -> None:
        """Replace a note with `fields`; passing none clears it.  Call `sync` to make the change durable."""
        ino = self._lock_files[RECORDS]
        value = json.dumps(fields | {_HOLDER: [self.fsid, ino]})
        self.set_hidden(ino, {PREFIX + name.encode(): value.encode()})

    @contextmanager
    def lock_file(self, name: str) -> Iterator[BinaryIO]:
        """Open one of `LOCKS`.  The locks that are taken on the file end with the context."""
        if not self.has_cluster_locks:
            raise ScoutfsError(f"{self.name} is mounted with local_lock: use another host", errno.ENOLCK)
        with open(self.open(self._lock_files[name]), "rb", buffering=0) as file:
            try:
                yield file
            except OSError as error:
                if error.errno == errno.ENOLCK and is_led_by_module(self.root):
                    raise OSError(errno.ENOLCK, MODULE_LEADS) from error
                raise


def upload_number(pack: str) -> int:
    """Return the offset of the byte in the lock file `PACKS` that is locked while `pack` is being uploaded."""
    return int(pack, 16) % _UPLOAD_NUMBERS


def range_lock(file: BinaryIO, command: int, kind: int, start: int, length: int) -> tuple[int, int]:
    """Run an fcntl(2) byte-range lock command, and return (lock type, start) from the result."""
    result = fcntl.fcntl(file, command, _FLOCK.pack(kind, os.SEEK_SET, start, length, 0))
    kind, _, start, _, _ = _FLOCK.unpack(result)
    return kind, start


def no_archive(mount: str) -> ScoutfsError:
    """Return the error for a volume without a policy."""
    text = f"{mount} has no archive: set one up with scoutfs archive init DIR TARGET"
    rescued = "if it was rescued or repaired, and had one, use scoutfs archive restore --merge DIR TARGET"
    return ScoutfsError(f"{text}; {rescued}", errno.ENODATA)


def read_fsid(root: str | Path) -> str:
    """Return the fsid of the volume at a mount point, as 16 hexadecimal digits."""
    return Path(root, ".scoutfs/fsid").read_text().strip()


def has_cluster_locks(root: str | Path) -> bool:
    """Return True unless the file locks of the node at a mount point are local to it."""
    return {"local_lock", "norecovery"}.isdisjoint(Path(root, ".scoutfs/options").read_text().strip().split(","))


def is_led_by_module(root: str | Path) -> bool:
    """Return True if the node at a mount point is connected to a leader that runs the kernel module."""
    cluster = json.loads(Path(root, ".scoutfs/metrics").read_bytes()).get("cluster", {})
    return bool(cluster.get("leader_is_module"))


def read_policy(volume: MountedVolume, fsid: str) -> Policy | None:
    """Return the committed policy, or None if there is none or it was copied from another volume."""
    return policy_in(root_xattrs(volume), fsid)


def root_xattrs(volume: MountedVolume) -> dict[bytes, bytes]:
    """Return the committed xattrs of the root directory, which has the policy and the orders."""
    volume.changes(1 << 63)  # an empty query, which brings the committed view up to date
    root = volume.describe(ROOT_INO, committed=True)
    return root.xattrs if root else {}


def order_in(xattrs: dict[bytes, bytes], name: bytes, fsid: str) -> ArchiveOrder | None:
    """Return an order from `root_xattrs`, or None unless there is one for the present archive."""
    order = ArchiveOrder.find(xattrs, name, fsid)
    policy = order and policy_in(xattrs, fsid)
    return order if order and policy and order.archive == policy.archive else None


def policy_in(xattrs: dict[bytes, bytes], fsid: str) -> Policy | None:
    """Return the result of `read_policy` from `root_xattrs`."""
    if XATTR not in xattrs:
        return None
    policy = Policy.parse(xattrs[XATTR])
    return policy if policy.belongs_to(fsid) else None


def read_note(records: Description | None, fsid: str, name: str) -> dict[str, Any]:
    """Return a note from the lock file `RECORDS`; empty if there is none, or if it was copied from another file."""
    if records is None:
        return {}
    fields = dict(json.loads(records.xattrs.get(PREFIX + name.encode(), b"{}")))
    holder = [fsid, records.inode.ino]
    # Notes written by version 0.2.0 have no holder.
    return fields if fields.pop(_HOLDER, holder) == holder else {}


def read_notes(records: Description | None, fsid: str, start: str) -> dict[str, dict[str, Any]]:
    """Return {name: result of `read_note`} for the notes whose names begin with `start`."""
    xattrs = records.xattrs if records else {}
    names = (it.removeprefix(PREFIX).decode() for it in xattrs if it.startswith(PREFIX + start.encode()))
    return {name: read_note(records, fsid, name) for name in names}


def open_target(policy: Policy, key: ArchiveKey | None, upload_log: UploadLog = no_upload_log) -> Target:
    """Create the `Target` object for a policy, without contacting the target.  Raises ScoutfsError.

    Only the policy decides whether objects are encrypted, never the target.
    """
    if not policy.is_encrypted:
        return open_storage(policy, upload_log)
    if key is None:
        raise TargetError(KEY_IS_LOST, errno.ENOKEY)
    return EncryptedTarget(open_storage(policy._replace(archive=marker_of(policy.archive)), upload_log), key)


def open_storage(policy: Policy, upload_log: UploadLog = no_upload_log) -> Target:
    """Create the object for the directory or bucket of a policy, which shows objects as they are stored."""
    if policy.target.startswith("/"):
        return DirectoryTarget(policy.target, policy.archive)
    if not policy.target.startswith("s3://"):
        raise ScoutfsError(f"the target '{policy.target}' is neither s3://BUCKET/PREFIX nor an absolute path")
    return S3Target(policy.target, policy.archive, policy.endpoint_url, upload_log)
