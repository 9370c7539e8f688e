"""A volume as the archiver works on it: its policy, its target, and the locks and notes that all hosts share.

Every request goes through one descriptor of a regular file.  A fence, which passes the locks on, makes that descriptor
fail for good.  So an archiver that wakes up after its successor has taken over cannot change the volume.
"""

from __future__ import annotations

import errno
import fcntl
import importlib
import json
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from scoutfs.api import MountedVolume, ScoutfsError
from scoutfs.archive.policy import XATTR, Policy
from scoutfs.archive.targets import DirectoryTarget, Target, TargetError

ROOT_INO = 1
FOLDER = ".scoutfs-archive"
LOCKS = SERVICE, SPACE, PACKS, RECORDS = "service", "space", "packs", "records"
"""Lock files, in the order in which they are taken:

service: held by the service that does the background work
space: held to free space for a waiter
packs: held while a pack has no row in the catalog yet, and to collect packs
records: held to change a record, the catalog or the policy, and to release a file
"""
EXTRAS = "/opt/scoutfs-extras"
"""Place for boto3, which our packages cannot include because of its licence."""
GONE = errno.ENOENT, errno.ESTALE
"""Errors for a file that was deleted or changed meanwhile."""


class ArchivedVolume(MountedVolume):
    """Volume at the mount point `root`, called `name` in messages.  Raises ScoutfsError and OSError.

    on_wait: called before a wait for a lock
    """

    def __init__(self, root: str, name: str = "", on_wait: Callable[[], None] = lambda: None) -> None:
        self.root, self.name, self._on_wait = Path(root), name or root, on_wait
        self._locks = _lock_files(self.root, self.name)
        self.own_inos = {*self._locks.values(), (self.root / FOLDER).lstat().st_ino}
        super().__init__(self.root / FOLDER / RECORDS, self.name)
        self.has_cluster_locks = "local_lock" not in (self.root / ".scoutfs/options").read_text().strip().split(",")
        self._target: tuple[tuple[str, ...], Target] | None = None
        self._opening = threading.Lock()
        self.stored_policy: Policy | None = None
        self.refresh()

    def sync(self) -> None:
        """Commit all changes of this node.

        A fence since the open makes this fail like every request.  Earlier losses are those of other programs.
        """
        self.commit()

    def refresh(self) -> None:
        """Make committed descriptions show all commits so far, and read the policy again."""
        self.stored_policy = read_policy(self)

    @property
    def policy(self) -> Policy:
        """Policy as of the last `refresh`.  Raises ScoutfsError without one."""
        if self.stored_policy is None:
            raise no_archive(self.name)
        return self.stored_policy

    def set_policy(self, policy: Policy) -> None:
        """Store a policy; the caller holds `RECORDS`."""
        self.set_hidden(ROOT_INO, {XATTR: policy.build()})
        self.sync()
        self.refresh()

    @property
    def target(self) -> Target:
        """Target of the policy."""
        with self._opening:
            policy = self.policy
            if self._target is None or self._target[0] != policy[:3]:
                self._target = policy[:3], open_target(policy)
            return self._target[1]

    @contextmanager
    def locked(self, name: str) -> Iterator[None]:
        """Hold one of `LOCKS` against all other threads and hosts."""
        if not self.has_cluster_locks:
            raise ScoutfsError(f"{self.name} is mounted with local_lock: use another host", errno.ENOLCK)
        with open(self.open(self._locks[name]), "rb", buffering=0) as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                self._on_wait()
                fcntl.flock(file, fcntl.LOCK_EX)
            self.refresh()
            yield

    def note(self, name: str) -> dict[str, Any]:
        """Return what `set_note` has stored on any host."""
        return read_note(self.fileno(), name)

    def set_note(self, name: str, **fields: Any) -> None:
        """Replace a note; `sync` makes it durable."""
        self.set_hidden(self._locks[RECORDS], {f"scoutfs.hide.archive.{name}".encode(): json.dumps(fields).encode()})


def no_archive(mount: str) -> ScoutfsError:
    """Return the error for a volume without a policy."""
    return ScoutfsError(f"{mount} has no archive: set one up with scoutfs archive init DIR TARGET", errno.ENODATA)


def read_policy(volume: MountedVolume) -> Policy | None:
    """Return the committed policy, None if the volume has none."""
    volume.changes(1 << 63)  # for the latest commits
    root = volume.describe(ROOT_INO, committed=True)
    return Policy.parse(root.xattrs[XATTR]) if root and XATTR in root.xattrs else None


def read_note(file: int | Path, name: str) -> dict[str, Any]:
    """Return a note from the lock file `RECORDS`, empty if there is none."""
    try:
        return dict(json.loads(os.getxattr(file, f"scoutfs.hide.archive.{name}")))
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.ENOENT):
            raise
        return {}


def open_target(policy: Policy) -> Target:
    """Return the target of a policy, without a request to it.  Raises ScoutfsError."""
    if policy.target.startswith("/"):
        return DirectoryTarget(policy.target, policy.archive)
    if not policy.target.startswith("s3://"):
        raise ScoutfsError(f"the target '{policy.target}' is neither s3://BUCKET/PREFIX nor an absolute path")
    if EXTRAS not in sys.path:
        sys.path.append(EXTRAS)
    try:
        from scoutfs.archive.s3 import S3Target
    except ImportError as error:
        importlib.invalidate_caches()
        text = f"S3 needs boto3 on this host: run python3 -m pip install --target {EXTRAS} boto3"
        raise TargetError(text, errno.ENOPKG) from error
    return S3Target(policy.target, policy.archive, policy.endpoint_url)


def _lock_files(root: Path, name: str) -> dict[str, int]:
    """Return the inode numbers of the lock files, which are made if they are missing."""
    folder, found = root / FOLDER, {}
    with suppress(FileExistsError):
        folder.mkdir(0o755)
    if folder.is_symlink() or not folder.is_dir() or folder.stat().st_uid:
        raise ScoutfsError(
            f"{name}/{FOLDER} must be a directory owned by root: move it away, or chown it", errno.EEXIST
        )
    if missing := [lock for lock in LOCKS if not (folder / lock).exists()]:
        # Setting this option begins a new group of inodes, so the notes take no cluster lock from other files.
        option = root / ".scoutfs/mount_options/ino_alloc_per_lock"
        option.write_text(option.read_text())
        for lock in missing:
            os.close(os.open(folder / lock, os.O_CREAT | os.O_NOFOLLOW, 0o600))
        option.write_text(option.read_text())
    for lock in LOCKS:
        with MountedVolume(folder / lock, name) as file:
            found[lock] = (inode := file.own_inode()).ino
            try:
                if not inode.retention:  # with a new file in its place, the lock would have two holders
                    file.set_attributes(inode.ino, retention=True)
            except ScoutfsError:
                if not file.own_inode().retention:  # unless another host was faster
                    raise
    return found
