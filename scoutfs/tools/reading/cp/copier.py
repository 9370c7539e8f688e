"""Copying of directory trees out of a volume.  Each file keeps a temporary name until its copy is complete.

Users may own directories of the target, at the latest when a copy is repeated.  So attributes are set through
descriptors, and a file that is there already never gets another owner or more privileges.
"""

import argparse
import contextlib
import errno
import os
import stat
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Self

from scoutfs.archive.files.descriptors import closing_fd
from scoutfs.archive.files.lock_files import FOLDER, ROOT_INO
from scoutfs.errors import ScoutfsError
from scoutfs.files.errors import OfflineError
from scoutfs.files.filesystem import READ_SIZE, Filesystem
from scoutfs.files.inode import BLOCK_SIZE, SIZE_MAX, Inode
from scoutfs.files.rebuild import LOST_FOUND_INO
from scoutfs.files.unlocked_reads import ChangedWhileRead
from scoutfs.files.walk import Visited, join, walk
from scoutfs.format.dirent import is_possible_name
from scoutfs.host.quoting import shown
from scoutfs.tools.progress import Advance
from scoutfs.tools.reading.cp import attributes
from scoutfs.tools.reading.cp.projects import ProjectCopier, project_copier
from scoutfs.tools.reading.cp.report import CopyReport
from scoutfs.tools.reading.describe import type_name
from scoutfs.tools.reading.problems import MAY_BE_OLDER, OVERWRITTEN, UNPROVEN

PARTIAL = b".partial"
"""The suffix that is appended to the name of an incomplete copy."""

_TEMPORARY = b".scoutfs-cp.%d"
_BY_DESCRIPTOR = b"/proc/self/fd/%d"
_LOCK_FILES = ROOT_INO, 1, FOLDER.encode()
"""The archiver's lock directory as (starting inode, depth, name).  It is not copied: each volume creates its own."""
_LINKS_REMEMBERED = 50_000
_REPEATS = 3
"""Number of further attempts to copy a file that a running node changes."""
_FULL = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS})


class DestinationError(ScoutfsError):
    """Raised if the destination filesystem is full or read-only, which stops the whole copy."""


@dataclass(frozen=True, slots=True)
class Settings:
    """The options of `scoutfs cp` that control how each file is copied."""

    with_owner: bool = True
    partial: bool = False
    fsync: bool = False

    @classmethod
    def of(cls, args: argparse.Namespace) -> Self:
        """Build the settings from parsed command-line arguments."""
        return cls(with_owner=not args.no_owner, partial=args.partial, fsync=args.fsync)


@dataclass(frozen=True, slots=True)
class _Directory:
    """An open destination directory.  `path` is its real path; `base` is a short path to it through /proc/self/fd."""

    fd: int
    path: bytes

    @classmethod
    def open(cls, path: bytes, real_path: bytes) -> Self:
        return cls(os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC), real_path)

    @property
    def base(self) -> bytes:
        return _BY_DESCRIPTOR % self.fd

    def close(self) -> None:
        os.close(self.fd)


class Copier:
    """A copier of files and trees out of the volume `files`.  It records errors in `report` and carries on."""

    def __init__(self, files: Filesystem, settings: Settings, report: CopyReport, advance: Advance) -> None:
        self._files = files
        self._settings = settings
        self._report = report
        self._advance = advance
        self._links: OrderedDict[int, bytes] = OrderedDict()
        """The path of the first copy of each recently seen file that has several hard links, by inode number."""
        self._source = b""
        self._target = b""
        self._projects: ProjectCopier | None = None
        self.found_lost = False
        """True once the virtual lost+found directory, which holds files without a known name, has been copied."""

    def copy(self, inode: Inode, source: bytes, directory: bytes, name: bytes) -> None:
        """Copy a file or tree from the volume into a local directory.

        inode, source: the source file and its path on the volume
        directory: the destination directory, which is created if it does not exist
        name: the name of the copy; if empty, the contents of `source` are copied into `directory` itself

        Raises DestinationError, or ScoutfsError if the directory cannot be created or opened.
        """
        self._source = source.strip(b"/")
        self._target = join(directory, name) if name else directory
        try:
            os.makedirs(directory, exist_ok=True)
            top = _Directory.open(directory.rstrip(b"/") + b"/.", directory)
        except OSError as error:
            self._check(error, directory)
            raise ScoutfsError(f"{os.fsdecode(error.filename)}: {error.strerror}", error.errno or 0) from error
        try:
            with project_copier(self._files, source, directory, self._report) as self._projects:
                self._copy_tree(inode, source, top, name)
        finally:
            top.close()

    def _copy_tree(self, start: Inode, source: bytes, top: _Directory, name: bytes) -> None:
        open_directories: list[_Directory | None] = [top]

        def report(path: bytes, error: ScoutfsError) -> None:
            self._report.add(path, "read", error)

        def descend(visited: Visited) -> bool:
            return open_directories[-1] is not None

        try:
            for visited in walk(self._files, start, source, report, descend=descend, leaving=True):
                target_name = visited.name if visited.depth else name
                if visited.leaving:
                    self._leave(open_directories.pop(), visited)
                    continue
                parent = open_directories[-1]
                assert parent is not None
                if (start.ino, visited.depth, visited.name) == _LOCK_FILES and visited.inode.is_directory:
                    open_directories.append(None)
                elif visited.depth and not is_possible_name(target_name):
                    # In a damaged volume, a name such as ".." or "a/b" could escape from the destination.
                    self._report.add(visited.path, "create", "the name is not valid")
                    if visited.inode.is_directory:
                        open_directories.append(None)
                elif visited.inode.is_directory:
                    open_directories.append(self._enter(parent, target_name, visited))
                else:
                    self._copy_file(parent, target_name, visited)
        finally:
            for directory in open_directories[1:]:
                if directory is not None:
                    directory.close()

    def _enter(self, parent: _Directory, name: bytes, visited: Visited) -> _Directory | None:
        """Create and open a directory with private permissions, or reuse an existing one.  Return None on failure."""
        if visited.inode.ino == LOST_FOUND_INO:
            self.found_lost = True
        path = join(parent.base, name or b".")
        try:
            try:
                os.mkdir(path, 0o700)
            except FileExistsError:
                _make_writable(path)
            directory = _Directory.open(path, join(parent.path, name) if name else parent.path)
        except OSError as error:
            self._check(error, parent.path)
            self._report.add(visited.path, "create", error)
            return None
        try:
            if self._projects:
                self._projects.enter(visited.inode, directory.base)
        except (ScoutfsError, OSError) as error:
            self._report.add(visited.path, "limits", error)
        return directory

    def _leave(self, directory: _Directory | None, visited: Visited) -> None:
        if directory is None:
            return
        try:
            # The trailing slash makes the path resolve to the directory even if its mode forbids searching.
            self._apply(visited, directory.base + b"/")
        finally:
            directory.close()
        self._report_if_suspect(visited)
        self._advance(1, 0)

    def _report_if_suspect(self, visited: Visited) -> None:
        """Report a file that was copied but may be stale or have the wrong contents, because the volume is damaged."""
        if visited.inode.ino != LOST_FOUND_INO and self._files.may_be_older(visited.inode.ino):
            self._report.add(visited.path, "older", MAY_BE_OLDER)
        volume = self._files.volume
        if volume.is_doubtful is not None and visited.inode.is_regular:
            extents = self._files.extents(visited.inode.ino)
            written = [extent for extent in extents if extent.blkno and not extent.unwritten]
            if any(volume.is_doubtful(extent.blkno, extent.end - extent.start) for extent in written):
                self._report.add(visited.path, "overwritten", OVERWRITTEN)
            elif written and volume.is_unproven:
                self._report.add(visited.path, "unproven", UNPROVEN)

    def _apply(self, visited: Visited, path: bytes) -> None:
        settings = self._settings
        report = self._report
        try:
            attributes.apply(
                self._files, visited.inode, visited.path, path, report, self._projects, with_owner=settings.with_owner
            )
            attributes.apply_times(visited.inode, visited.path, path, report)
        except OSError as error:
            self._check(error, self._target)
            report.add(visited.path, "attributes", error)

    def _copy_file(self, parent: _Directory, name: bytes, visited: Visited) -> None:
        inode = visited.inode
        path = join(parent.base, name)
        size = 0
        try:
            exists = self._kept(parent, path, visited)
            is_linked = inode.nlink > 1 and self._linked(parent, name, visited, exists=exists)
            if exists:
                self._report.kept += 1
            elif is_linked:
                self._report.copied += 1
            elif self._created(parent, name, visited):
                self._report.copied += 1
                size = inode.online_blocks * BLOCK_SIZE
            else:
                return
            self._report_if_suspect(visited)
            if inode.nlink > 1:
                self._remember(inode.ino, join(parent.path, name))
        except OSError as error:
            self._check(error, parent.path)
            self._report.add(visited.path, "create", error)
        except ScoutfsError as error:
            self._report.add(visited.path, "read", error)
        except ValueError as error:
            # Python rejects a zero byte in a system call's argument, such as the target of a symbolic link.
            self._report.add(visited.path, "create", str(error))
        finally:
            self._advance(1, size)

    def _kept(self, parent: _Directory, path: bytes, visited: Visited) -> bool:
        """Return True if `path` is already a complete copy, and in that case update its attributes."""
        with contextlib.suppress(FileNotFoundError), _pinned(path) as fd:
            if self._is_complete(parent, fd, visited.inode):
                self._apply(visited, _BY_DESCRIPTOR % fd)
                return True
        return False

    def _is_complete(self, parent: _Directory, fd: int, inode: Inode) -> bool:
        """Return True if the file `fd` passes for a copy from an earlier run."""
        if not self._resembles(fd, inode) or (inode.is_regular and os.fstat(fd).st_mtime_ns != inode.mtime):
            return False
        if not self._has_final_owner(parent, fd, inode):
            return False
        return not attributes.lacks_privileges(self._files, inode, _BY_DESCRIPTOR % fd)

    def _resembles(self, fd: int, inode: Inode) -> bool:
        """Return True if the file `fd` has the type of `inode`, and its size, link target or device number."""
        found = os.fstat(fd)
        if stat.S_IFMT(found.st_mode) != stat.S_IFMT(inode.mode):
            return False
        if inode.is_regular:
            return found.st_size == inode.size
        if inode.is_symlink:
            return os.readlink(b"", dir_fd=fd) == self._files.readlink(inode.ino)
        return found.st_rdev == inode.device_number

    def _has_final_owner(self, parent: _Directory, fd: int, inode: Inode) -> bool:
        """Return True if the file `fd` has the owner of `inode`, or the one that a new copy in `parent` would get."""
        uid = os.fstat(fd).st_uid
        if uid == inode.uid or (uid == os.geteuid() and not self._settings.with_owner):
            return True
        # The target may be unable to store that owner, like an NFS export that squashes root.  Only a trial shows it.
        trial = join(parent.base, _TEMPORARY % inode.ino)
        _remove(trial)
        trial_fd = _create(trial)
        try:
            if self._settings.with_owner:
                with contextlib.suppress(OSError):
                    os.chown(trial_fd, inode.uid, inode.gid)
            return uid == os.fstat(trial_fd).st_uid
        finally:
            os.close(trial_fd)
            _remove(trial)

    def _linked(self, parent: _Directory, name: bytes, visited: Visited, *, exists: bool) -> bool:
        """Create the copy as a hard link to an earlier copy of the same inode; return False if there is none."""
        known = self._links.get(visited.inode.ino)
        path = join(parent.base, name)
        if known is None and not exists:
            known = self._earlier_copy(parent, visited)
        if known is None:
            return False
        if exists and os.path.samestat(os.lstat(known), os.lstat(path)):
            return True
        temporary = join(parent.base, _TEMPORARY % visited.inode.ino)
        _remove(temporary)
        try:
            with _pinned(known) as fd:
                if not (self._resembles(fd, visited.inode) and self._has_final_owner(parent, fd, visited.inode)):
                    raise OSError(errno.ESTALE, "the copy of its other name was replaced")
                # Only with a directory descriptor does Python make the call that follows the link in /proc.
                os.link(_BY_DESCRIPTOR % fd, temporary, dst_dir_fd=parent.fd)
        except OSError as error:
            self._check(error, parent.path)
            self._report.add(visited.path, "link", error)
            return False
        os.rename(temporary, path)
        return True

    def _earlier_copy(self, parent: _Directory, visited: Visited) -> bytes | None:
        """Find a copy of the inode that `_links` does not list, because it was evicted or made by a previous run."""
        # Damage that affects the inode's other paths is not an error for this one.
        with contextlib.suppress(ScoutfsError):
            for path, _ in self._files.paths(visited.inode.ino):
                if self._source and not path.startswith(self._source + b"/"):
                    continue
                if not all(map(is_possible_name, path.split(b"/"))):
                    continue
                candidate = join(self._target, path[len(self._source) :].lstrip(b"/"))
                with contextlib.suppress(OSError), _pinned(candidate) as fd:
                    if self._is_complete(parent, fd, visited.inode):
                        return candidate
        return None

    def _remember(self, ino: int, path: bytes) -> None:
        self._links.setdefault(ino, path)
        self._links.move_to_end(ino)
        if len(self._links) > _LINKS_REMEMBERED:
            self._links.popitem(last=False)

    def _created(self, parent: _Directory, name: bytes, visited: Visited) -> bool:
        """Copy a file, and again if a node changes it meanwhile.  Return False, after reporting it, if incomplete."""
        for _ in range(_REPEATS):
            with contextlib.suppress(ChangedWhileRead):
                return self._create(parent, name, visited)
            visited = visited._replace(inode=self._files.inode(visited.inode.ino))
        return self._create(parent, name, visited)

    def _create(self, parent: _Directory, name: bytes, visited: Visited) -> bool:
        """Copy a file under a temporary name and rename it.  Raises ChangedWhileRead."""
        inode = visited.inode
        temporary = join(parent.base, _TEMPORARY % inode.ino)
        _remove(temporary)
        try:
            with (self._new_regular if inode.is_regular else self._new_special)(temporary, visited) as (fd, complete):
                is_wanted = complete or self._settings.partial
                if is_wanted:
                    self._apply(visited, _BY_DESCRIPTOR % fd)
            if is_wanted:
                os.rename(temporary, join(parent.base, name if complete else name + PARTIAL))
            else:
                _remove(temporary)
        except BaseException:
            _remove(temporary)
            raise
        return complete

    @contextlib.contextmanager
    def _new_regular(self, temporary: bytes, visited: Visited) -> Iterator[tuple[int, bool]]:
        """Create and fill a regular file.  Provide an O_PATH descriptor for it, and True if it is complete."""
        with contextlib.ExitStack() as stack:
            # Close it before it gets its attributes: some filesystems write, and set the mtime, only then.
            with closing_fd(_create(temporary)) as writer:
                fd = stack.enter_context(closing_fd(os.open(_BY_DESCRIPTOR % writer, os.O_PATH)))
                complete = self._contents(writer, visited)
            yield fd, complete

    @contextlib.contextmanager
    def _new_special(self, temporary: bytes, visited: Visited) -> Iterator[tuple[int, bool]]:
        """Create a symbolic link or a special file, like `_new_regular`."""
        inode = visited.inode
        if inode.is_symlink:
            os.symlink(self._files.readlink(inode.ino), temporary)
        elif stat.S_IFMT(inode.mode) in (stat.S_IFCHR, stat.S_IFBLK, stat.S_IFIFO, stat.S_IFSOCK):
            os.mknod(temporary, stat.S_IFMT(inode.mode) | 0o600, inode.device_number)
        else:
            raise ScoutfsError(f"mode {inode.mode:#o}: {type_name(inode)} type")
        with _pinned(temporary) as fd:
            if not self._resembles(fd, inode):
                raise OSError(errno.ESTALE, "its copy was replaced concurrently")
            yield fd, True

    def _contents(self, fd: int, visited: Visited) -> bool:
        """Copy a regular file's data, preserving holes.  Return False, after reporting it, if some is unreadable."""
        inode = visited.inode
        if inode.size > SIZE_MAX:
            raise ScoutfsError(f"its size {inode.size} is not valid", errno.EFBIG)
        complete = True
        for start, length in self._files.data_segments(inode.ino):
            for offset in range(start, start + length, READ_SIZE):
                size = min(READ_SIZE, start + length - offset)
                complete = self._piece(fd, visited, offset, size) and complete
                if not complete and not self._settings.partial:
                    return False
        self._files.check_version(inode)  # the holes may be those of a later version
        os.ftruncate(fd, inode.size)
        if self._settings.fsync:
            os.fsync(fd)
        return complete

    def _piece(self, fd: int, visited: Visited, offset: int, size: int) -> bool:
        """Copy one chunk of a file.  If any of it is unreadable, report one error and return False.

        With --partial, the chunk's readable blocks are still copied.
        """
        try:
            _write(fd, self._files.read_version(visited.inode, offset, size), offset)
            return True
        except ChangedWhileRead:
            raise
        except OfflineError as error:
            self._report.add(visited.path, "offline", error)
        except ScoutfsError as error:
            self._report.add(visited.path, "contents", error)
        if self._settings.partial and size > BLOCK_SIZE:
            for block in range(offset, offset + size, BLOCK_SIZE):
                with contextlib.suppress(ScoutfsError):
                    rest = min(BLOCK_SIZE, offset + size - block)
                    _write(fd, self._files.read_version(visited.inode, block, rest), block)
        return False

    def _check(self, error: OSError, directory: bytes) -> None:
        """Raise DestinationError if `error` means that a directory of the destination is full or read-only."""
        if error.errno in _FULL:
            advice = ": raise the limit there first" if error.errno == errno.EDQUOT else ""
            raise DestinationError(f"{shown(directory)}: {error.strerror}{advice}", error.errno) from error


def _write(fd: int, data: bytes, offset: int) -> None:
    view = memoryview(data)
    while view:
        written = os.pwrite(fd, view, offset)
        view = view[written:]
        offset += written


def _create(path: bytes) -> int:
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)


def _pinned(path: bytes) -> contextlib.AbstractContextManager[int]:
    """Provide an O_PATH descriptor for a file of any type.  A symbolic link is not followed."""
    return closing_fd(os.open(path, os.O_PATH | os.O_NOFOLLOW))


def _remove(path: bytes) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)


def _make_writable(directory: bytes) -> None:
    """Make a directory left by an earlier run writable, since that run may already have set its final mode."""
    with _pinned(directory) as fd:
        found = os.fstat(fd)
        if stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid() and found.st_mode & 0o700 != 0o700:
            os.chmod(_BY_DESCRIPTOR % fd, stat.S_IMODE(found.st_mode) | 0o700)
