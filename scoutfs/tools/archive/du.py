"""`scoutfs archive du`: the bytes below each directory that are only online, copied, and offline."""

import argparse
import os
import stat
import sys
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field

from scoutfs.api import Description, MountedVolume
from scoutfs.archive.catalog.catalog import batches
from scoutfs.archive.files import marks
from scoutfs.archive.files.descriptors import closing_fd
from scoutfs.archive.files.inode_set import InodeSet
from scoutfs.archive.files.lock_files import FOLDER, ROOT_INO
from scoutfs.archive.files.marks import ArchiveState
from scoutfs.archive.files.policy import Policy
from scoutfs.archive.files.volume import GONE, no_archive, read_fsid, read_policy
from scoutfs.archive.targets.packs import BLOCK_SIZE
from scoutfs.errors import ScoutfsError
from scoutfs.host.quoting import quoting
from scoutfs.host.sizes import size_text
from scoutfs.tools.archive.mounts import as_root, mount_point
from scoutfs.tools.json_output import json_line, json_name
from scoutfs.tools.reading.problems import Problems

_AT_ONCE = 5000
"""Number of directory entries that are sorted by inode number, so that neighbours share their requests."""
_ROW = "{:>12} {:>12} {:>12}  "


@dataclass(slots=True)
class _Usage:
    files: int = 0
    online_only_bytes: int = 0
    copied_bytes: int = 0
    offline_bytes: int = 0

    def add(self, other: _Usage) -> None:
        self.files += other.files
        self.online_only_bytes += other.online_only_bytes
        self.copied_bytes += other.copied_bytes
        self.offline_bytes += other.offline_bytes


@dataclass(slots=True)
class _Directory:
    """Directory that is being added up.  `below` has (name, inode number) of the subdirectories that are left."""

    name: bytes
    usage: _Usage = field(default_factory=_Usage)
    below: list[tuple[bytes, int]] = field(default_factory=list)


def run(args: argparse.Namespace) -> int:
    """Run `scoutfs archive du` and return the exit status."""
    as_root()
    problems = Problems("archive du")
    counted: dict[str, InodeSet] = {}
    quoted = quoting()
    header = "" if args.json else _ROW.format("ONLINE ONLY", "COPIED", "OFFLINE") + "PATH\n"
    for path in args.operands or ["."]:
        try:
            ino, root = os.stat(path).st_ino, mount_point(path)
        except OSError as error:
            problems(os.fsencode(path), error)
            continue
        with MountedVolume(root) as volume:
            fsid = read_fsid(root)
            if not os.statvfs(root).f_flag & os.ST_RDONLY:
                volume.commit()
            policy = read_policy(volume, fsid)
            if policy is None:
                raise no_archive(root)
            walk = _Walk(volume, policy, counted.setdefault(fsid, InodeSet()), problems)
            for name, usage in walk.totals(os.fsencode(path), ino, args.max_depth):
                if args.json:
                    print(json_line(json_name("file", name) | asdict(usage)), end="")
                else:
                    sizes = map(size_text, (usage.online_only_bytes, usage.copied_bytes, usage.offline_bytes))
                    sys.stdout.buffer.write((header + _ROW.format(*sizes)).encode() + quoted(name) + b"\n")
                    header = ""
    return problems.status


class _Walk:
    """Walk of a tree by inode numbers, so that neither its depth nor a symbolic link or a mount in it matters.

    counted: the files with several links that have been counted
    """

    def __init__(self, volume: MountedVolume, policy: Policy, counted: InodeSet, problems: Problems) -> None:
        self._volume = volume
        self._policy = policy
        self._counted = counted
        self._problems = problems
        self._stack: list[_Directory] = []

    def totals(self, path: bytes, ino: int, max_depth: int | None) -> Iterator[tuple[bytes, _Usage]]:
        """Yield the path and the usage of each directory, after those below it."""
        stack = self._stack
        top = self._volume.describe(ino)
        if top is None or not stat.S_ISDIR(top.inode.mode):
            yield path, self._usage(top)
            return
        entered = InodeSet()  # a directory that is moved meanwhile may be found twice
        self._enter(path, ino)
        while stack:
            if stack[-1].below:
                name, ino = stack[-1].below.pop()
                if ino not in entered:
                    entered.add(ino)
                    self._enter(name, ino)
                continue
            if max_depth is None or len(stack) <= max_depth + 1:
                yield self._path(), stack[-1].usage
            done = stack.pop()
            if stack:
                stack[-1].usage.add(done.usage)

    def _enter(self, name: bytes, ino: int) -> None:
        directory = _Directory(name)
        self._stack.append(directory)
        volume = self._volume
        try:
            fd = os.dup(volume.fileno()) if ino == ROOT_INO else volume.open(ino, os.O_RDONLY | os.O_DIRECTORY)
            with closing_fd(fd), os.scandir(fd) as entries:
                for batch in batches(entries, _AT_ONCE):
                    self._add(directory, [it for it in batch if (ino, it.name) != (ROOT_INO, FOLDER)])
        except (ScoutfsError, OSError) as error:
            if error.errno not in GONE:
                self._problems(self._path(), error if isinstance(error, OSError) else str(error))
        directory.below.sort(reverse=True)

    def _add(self, directory: _Directory, entries: list[os.DirEntry[str]]) -> None:
        directory.below += [(os.fsencode(it.name), it.inode()) for it in entries if it.is_dir(follow_symlinks=False)]
        names = {it.inode(): it.name for it in entries if it.is_file(follow_symlinks=False)}
        for ino, file in self._volume.describe_all(sorted(names)):
            if isinstance(file, ScoutfsError):
                self._problems(os.path.join(self._path(), os.fsencode(names[ino])), str(file))
            else:  # another node may not have committed it yet
                directory.usage.add(self._usage(file or self._volume.describe(ino)))

    def _usage(self, file: Description | None) -> _Usage:
        if file is None or not file.inode.is_regular or file.inode.ino in self._counted:
            return _Usage()
        inode = file.inode
        if inode.nlink > 1:
            self._counted.add(inode.ino)
        online = min(inode.online_blocks * BLOCK_SIZE, inode.size)
        copied = online * (marks.state_of(file, self._policy, b"") in (ArchiveState.COPIED, ArchiveState.OFFLINE))
        return _Usage(1, online - copied, copied, marks.offline_bytes(file, self._policy))

    def _path(self) -> bytes:
        top, *names = (it.name for it in self._stack)
        return os.path.join(top, b"/".join(names)) if names else top
