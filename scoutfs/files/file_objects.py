"""Python file objects that read the files of a volume."""

import errno
import io
import os
from collections.abc import Callable
from typing import IO, TYPE_CHECKING, Any, Concatenate, Protocol, overload

from scoutfs.files.errors import IsADirectory, OfflineError, WrongType
from scoutfs.files.inode import Inode

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

Name = str | bytes | os.PathLike[str] | os.PathLike[bytes]
"""Path or file name in any form that `os.fsencode` accepts."""

_BUFFER_SIZE = 128 << 10


class ContentSource(Protocol):
    """Source of file contents; see `scoutfs.files.filesystem.Filesystem`."""

    def inode(self, ino: int) -> Inode: ...

    def read(self, ino: int, offset: int, size: int) -> bytes: ...


def file_object(
    files: ContentSource,
    inode: Inode,
    name: object,
    mode: str,
    encoding: str | None,
    errors: str | None,
    newline: str | None,
) -> IO[Any]:
    """Return a buffered file object for `inode`, with the attribute `name`; see `Filesystem.open_file`."""
    if mode not in ("rb", "r", "rt"):
        raise ValueError(f"mode {mode!r} is not 'rb', 'r' or 'rt': to change files, mount the volume")
    if mode == "rb" and (encoding, errors, newline) != (None, None, None):
        raise ValueError("encoding, errors and newline need the mode 'r'")
    if inode.is_directory:
        raise IsADirectory(f"inode {inode.ino} is a directory")
    if not inode.is_regular:
        raise WrongType(f"inode {inode.ino} is not a regular file")
    binary = io.BufferedReader(_RawFile(files, inode.ino, name), _BUFFER_SIZE)
    return binary if mode == "rb" else io.TextIOWrapper(binary, encoding, errors, newline)


class ClassOrInstanceMethod[Owner, **OfClass, **OfInstance]:
    """Descriptor that calls one method on the class and another on an instance, as `Filesystem.open` does."""

    def __init__(
        self,
        of_class: Callable[Concatenate[Any, OfClass], Owner],
        of_instance: Callable[Concatenate[Any, OfInstance], IO[Any]],
    ) -> None:
        self._of_class = of_class
        self._of_instance = of_instance

    @overload
    def __get__(self, instance: None, owner: type) -> Callable[OfClass, Owner]: ...

    @overload
    def __get__(self, instance: object, owner: type) -> Callable[OfInstance, IO[Any]]: ...

    def __get__(self, instance: object, owner: type) -> Callable[..., object]:
        return (self._of_class if instance is None else self._of_instance).__get__(instance, owner)


class _RawFile(io.RawIOBase):
    """Unbuffered reader of a regular file."""

    mode = "rb"

    def __init__(self, files: ContentSource, ino: int, name: object) -> None:
        self.name = name
        self._files = files
        self._ino = ino
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        if whence == os.SEEK_CUR:
            offset += self._position
        elif whence == os.SEEK_END:
            offset += self._files.inode(self._ino).size
        if offset < 0 or whence not in (os.SEEK_SET, os.SEEK_CUR, os.SEEK_END):
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self._position = offset
        return offset

    def readinto(self, buffer: WriteableBuffer) -> int:
        view = memoryview(buffer).cast("B")
        try:
            data = self._files.read(self._ino, self._position, len(view))
        except OfflineError as offline:
            # The buffered reader reads ahead, so fail only if the read starts in offline data.
            if offline.offset <= self._position:
                raise
            data = self._files.read(self._ino, self._position, offline.offset - self._position)
        view[: len(data)] = data
        self._position += len(data)
        return len(data)

    def readall(self) -> bytes:
        # The inherited method would issue one device read per 8 KiB.
        data = self._files.read(self._ino, self._position, self._files.inode(self._ino).size - self._position)
        self._position += len(data)
        return data
