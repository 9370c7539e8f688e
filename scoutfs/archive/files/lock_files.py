"""Lock files of the archiver (spec 08 §1).

All hosts must lock the same inodes, even if these are renamed or change owner.  The files therefore have the retention
flag, which only root can set or clear, and their inode numbers are stored in an xattr of the root directory.
"""

import errno
import json
import os
import stat
from contextlib import suppress
from pathlib import Path

from scoutfs.api import MountedVolume, ScoutfsError
from scoutfs.archive.files.marks import PREFIX
from scoutfs.host.paths import file_type

ROOT_INO = 1
FOLDER = ".scoutfs-archive"
LOCKS = SERVICE, SPACE, PACKS, RECORDS = "service", "space", "packs", "records"
"""Lock files, in the order in which they are taken:

service: held by the service that runs the background jobs; each service that reaches the target also locks one byte
space: shared while offline files are created, and held to leave the archive; each throttled process locks one byte
packs: held to change a volume's archive or the archive's owner; each upload also locks one byte of it
records: held to change a copy record, the catalog or the policy, and to release a file; its xattrs store the notes
"""

_NUMBERS = PREFIX + b"locks"


def find(volume: MountedVolume, root: Path, fsid: str) -> dict[str, int]:
    """Return {name: inode number} for the lock files and `FOLDER`, or {} unless all of them exist."""
    return _recorded(volume, fsid) or _named(volume, root)


def provide(volume: MountedVolume, root: Path, name: str, fsid: str) -> dict[str, int]:
    """Return the inode numbers like `find`, creating the lock files if necessary.  Raises ScoutfsError and OSError.

    name: mount point to show in messages
    """
    found = _recorded(volume, fsid)
    if not found:
        found = _named(volume, root) or _create(volume, root, name)
        volume.set_hidden(ROOT_INO, {_NUMBERS: json.dumps({fsid: found}).encode()})
    return found


def _recorded(volume: MountedVolume, fsid: str) -> dict[str, int]:
    root = volume.describe(ROOT_INO)
    if root is None:
        return {}
    found = json.loads(root.xattrs.get(_NUMBERS, b"{}")).get(fsid, {})
    return found if _are_retained(volume, found) else {}


def _named(volume: MountedVolume, root: Path) -> dict[str, int]:
    folder = root / FOLDER
    if file_type(folder, follow=False) != stat.S_IFDIR:
        return {}
    try:
        found = {lock: (folder / lock).lstat().st_ino for lock in LOCKS}
    except FileNotFoundError, NotADirectoryError:
        return {}
    found[FOLDER] = folder.lstat().st_ino
    return found if _are_retained(volume, found) else {}


def _are_retained(volume: MountedVolume, numbers: dict[str, int]) -> bool:
    if not numbers:
        return False
    files = (volume.describe(numbers[lock]) for lock in LOCKS)
    return all(file and file.inode.retention and not file.inode.size for file in files)


def begin_lock_group(root: Path) -> None:
    """Make this node allocate its next inodes under a new cluster lock, by rewriting the option ino_alloc_per_lock."""
    option = root / ".scoutfs/mount_options/ino_alloc_per_lock"
    option.write_text(option.read_text())


def _create(volume: MountedVolume, root: Path, name: str) -> dict[str, int]:
    folder = root / FOLDER
    with suppress(FileExistsError):
        folder.mkdir(0o755)
    refusal = ScoutfsError(
        f"{name}/{FOLDER} must be a directory owned by root, with empty files: move it away", errno.EEXIST
    )
    if file_type(folder, follow=False) != stat.S_IFDIR or folder.stat().st_uid:
        raise refusal
    begin_lock_group(root)  # so that writing notes does not contend for a cluster lock with user files
    for lock in LOCKS:
        os.close(os.open(folder / lock, os.O_CREAT | os.O_NOFOLLOW, 0o600))
    begin_lock_group(root)
    for lock in LOCKS:
        with MountedVolume(folder / lock, name) as file:
            try:
                file.set_attributes(file.own_inode().ino, retention=True)
            except ScoutfsError:
                if not file.own_inode().retention:  # unless another host was faster
                    raise
    found = _named(volume, root)
    if not found:
        raise refusal
    return found
