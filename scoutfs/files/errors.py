"""Errors of file operations, with the errno that the system call returns."""

import errno
from typing import ClassVar

from scoutfs.errors import ScoutfsError


class FileError(ScoutfsError):
    """Failure of a file operation; `errno` is the error of the corresponding system call."""

    number: ClassVar[int] = errno.EINVAL

    def __init__(self, text: str) -> None:
        super().__init__(text, self.number)


class NotFound(FileError):
    """The inode or name does not exist (ENOENT)."""

    number = errno.ENOENT


class NotADirectory(FileError):
    """The inode is not a directory (ENOTDIR)."""

    number = errno.ENOTDIR


class WrongType(FileError):
    """The operation does not apply to this type of inode (EINVAL)."""


class NameTooLong(FileError):
    """The name is longer than 255 bytes (ENAMETOOLONG)."""

    number = errno.ENAMETOOLONG


class TooManyLinks(FileError):
    """Too many symbolic links in a path, or a loop of parent directories (ELOOP)."""

    number = errno.ELOOP


class NoAttribute(FileError):
    """The inode has no such extended attribute (ENODATA)."""

    number = errno.ENODATA


class Exists(FileError):
    """The name, attribute or rule already exists (EEXIST)."""

    number = errno.EEXIST


class IsADirectory(FileError):
    """The inode is a directory (EISDIR)."""

    number = errno.EISDIR


class NotEmpty(FileError):
    """The directory is not empty (ENOTEMPTY)."""

    number = errno.ENOTEMPTY


class NotPermitted(FileError):
    """The caller lacks a permission, or the file is retained (EPERM)."""

    number = errno.EPERM


class Refused(FileError):
    """Invalid argument (EINVAL)."""


class Unsupported(FileError):
    """The volume or the file does not support the operation (EOPNOTSUPP)."""

    number = errno.EOPNOTSUPP


class LinksExhausted(FileError):
    """The inode has the maximum number of links (EMLINK)."""

    number = errno.EMLINK


class NoSpace(FileError):
    """The volume has no free blocks left, or a counter such as a directory position is exhausted (ENOSPC)."""

    number = errno.ENOSPC


class NoDataSpace(NoSpace):
    """The data device has no free blocks left (ENOSPC).  `blocks` is the number that was wanted."""

    def __init__(self, text: str, blocks: int = 1) -> None:
        super().__init__(text)
        self.blocks = blocks


class OtherProject(FileError):
    """A link or rename would cross a project boundary (EXDEV).  mv(1) then copies the file instead."""

    number = errno.EXDEV


class QuotaExceeded(FileError):
    """A quota is exceeded (EDQUOT)."""

    number = errno.EDQUOT


class FileTooLarge(FileError):
    """The size or offset exceeds the maximum file size (EFBIG)."""

    number = errno.EFBIG


class ValueTooLarge(FileError):
    """The attribute value is longer than 65535 bytes (E2BIG)."""

    number = errno.E2BIG


class AttributeNameTooLong(FileError):
    """The attribute name is longer than 255 bytes (ERANGE)."""

    number = errno.ERANGE


class BadRange(FileError):
    """The byte range is not aligned to blocks, or exceeds 64 bits (EOVERFLOW)."""

    number = errno.EOVERFLOW


class TooManyCollisions(FileError):
    """Too many names of a directory or of an inode's attributes have the same hash (EOVERFLOW, as in Btrfs)."""

    number = errno.EOVERFLOW

    def __init__(self, ino: int, name: bytes) -> None:
        super().__init__(f"inode {ino} has too many names with the same hash as {name!r}: choose another name")


class Stale(FileError):
    """The file was replaced, or its data version differs from the expected one (ESTALE)."""

    number = errno.ESTALE


class OfflineError(FileError):
    """The data is offline (ENODATA).

    offset: first offline byte
    length: number of offline bytes
    """

    number = errno.ENODATA

    def __init__(self, ino: int, offset: int, length: int) -> None:
        self.ino = ino
        self.offset = offset
        self.length = length
        super().__init__(f"inode {ino}: {length} bytes at {offset} are offline: stage them first")


class TruncatePending(FileError):
    """The truncation of inode `ino` must be completed first, in separate transactions (EAGAIN)."""

    number = errno.EAGAIN

    def __init__(self, ino: int) -> None:
        self.ino = ino
        super().__init__(f"inode {ino}: a truncation must be completed first")


class DamagedItem(ScoutfsError):
    """An item has invalid contents (EIO).  The message names the device, the item and the field."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EIO)
