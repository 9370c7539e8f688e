"""Files of a volume by path, for comparisons."""

import stat
from typing import Any

from scoutfs.files.filesystem import Filesystem
from scoutfs.repair.repair import Repaired
from scoutfs.storage.volume import Volume
from tests.memory import Image, MemoryIO

ROOT = 1
_DERIVED = frozenset({"meta_seq", "data_seq", "next_readdir_pos", "next_xattr_id", "online_blocks", "offline_blocks"})


Files = dict[bytes, dict[str, Any]]


def files(meta: Image, data: Image) -> Files:
    """Return attributes, target and extents of each file by its path; the data of extents is not read."""
    io = MemoryIO({"m": meta, "d": data})
    found: dict[bytes, dict[str, Any]] = {}
    with Volume.open("d", "m", writable=False, io=io) as volume:
        filesystem = Filesystem(volume)
        pending = [(b"/", ROOT)]
        while pending:
            path, ino = pending.pop()
            inode = filesystem.inode(ino)
            fields = {name: value for name, value in inode._asdict().items() if name not in _DERIVED}
            fields["xattrs"] = sorted(filesystem.xattrs(ino))
            if inode.is_regular:
                fields["extents"] = list(filesystem.extents(ino))
            elif inode.is_symlink:
                fields["target"] = filesystem.readlink(ino)
            elif inode.is_directory:
                pending += [
                    (path + entry.name + b"/", entry.ino)
                    for entry in filesystem.readdir(ino)
                    if entry.name not in (b".", b"..")
                ]
            found[path] = fields
    return found


def assert_right_or_named(before: Files, after: Files, result: Repaired, where: object) -> set[int]:
    """Assert that each inode is as it was before the damage, or is named in the report; return the named ones.

    For an inode that is lost with all its names, the nearest directory above it that is left must be named.
    """
    reported = [file for rebuilt in result.rebuilt for file in rebuilt.named]
    named = {file.ino for file in reported}
    old, new = _by_inode(before), _by_inode(after)
    for ino, fields in new.items():
        if ino not in named and ino not in old and after.get(b"/lost+found/", {}).get("ino") == ino:
            continue
        assert ino in named or fields == old.get(ino), (where, ino, fields, old.get(ino))
    for ino in old.keys() - new.keys() - named:
        above = ino
        while above not in new and above not in named:
            above = min(old[above]["names"])[0]
        assert above in named, (where, ino, old[ino])
    for file in reported if len(result.rebuilt) == 1 else ():
        if file.ino in new:
            assert after[file.path.rstrip(b"/") + b"/"]["ino"] == file.ino, (where, file)
    return named


def _by_inode(found: Files) -> dict[int, dict[str, Any]]:
    """Return the files with their names, without what follows from the names in a directory."""
    inodes: dict[int, dict[str, Any]] = {}
    for path, fields in found.items():
        derived = ("nlink", "size") if stat.S_ISDIR(fields["mode"]) else ()
        kept = {name: value for name, value in fields.items() if name not in derived}
        names = inodes.setdefault(fields["ino"], kept | {"names": set()})["names"]
        if path != b"/":
            directory, _, name = path[:-1].rpartition(b"/")
            names.add((found[directory + b"/"]["ino"], name))
    return inodes
