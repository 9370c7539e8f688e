"""Rejection of all modifying requests on a `norecovery` mount."""

import errno
import logging
import os
from collections.abc import Callable
from typing import NoReturn

from scoutfs.files.attributes import NewAttributes
from scoutfs.files.namespace.rename import Names
from scoutfs.mount.fuse.protocol import Request


class RefusingChanges:
    """Base class with handlers that fail every modifying request with EROFS.  Only the first failure is logged."""

    def __init__(self, log: Callable[[int, str], None]) -> None:
        self._log_once: Callable[[int, str], None] | None = log

    async def setattr(self, ino: int, new: NewAttributes, size: int | None, request: Request) -> NoReturn:
        self._refuse()

    async def mknod(self, dir_ino: int, name: bytes, mode: int, device: int, request: Request) -> NoReturn:
        self._refuse()

    async def mkdir(self, dir_ino: int, name: bytes, mode: int, request: Request) -> NoReturn:
        self._refuse()

    async def symlink(self, dir_ino: int, name: bytes, target: bytes, request: Request) -> NoReturn:
        self._refuse()

    async def link(self, ino: int, dir_ino: int, name: bytes, request: Request) -> NoReturn:
        self._refuse()

    async def unlink(self, dir_ino: int, name: bytes, request: Request) -> NoReturn:
        self._refuse()

    async def rmdir(self, dir_ino: int, name: bytes, request: Request) -> NoReturn:
        self._refuse()

    async def rename(self, names: Names, flags: int, request: Request) -> NoReturn:
        self._refuse()

    async def setxattr(self, ino: int, name: bytes, value: bytes, flags: int, request: Request) -> NoReturn:
        self._refuse()

    async def removexattr(self, ino: int, name: bytes, request: Request) -> NoReturn:
        self._refuse()

    async def create(self, dir_ino: int, name: bytes, mode: int, flags: int, request: Request) -> NoReturn:
        self._refuse()

    tmpfile = create

    async def fallocate(self, ino: int, mode: int, offset: int, length: int, request: Request) -> NoReturn:
        self._refuse()

    async def store_access_times(self) -> None:
        """Do nothing, since this mount records no reads."""

    async def finish_deletions(self) -> None:
        """Do nothing, since this mount deletes no files."""

    async def sync(self, ino: int | None = None, data_only: bool = False) -> None:
        """Do nothing, since there are no changes to commit."""

    async def report_loss(self, ino: int, request: Request) -> None:
        """Do nothing, since no changes can have been lost."""

    def refuse_writing(self, flags: int) -> None:
        """Raise OSError (EROFS) if the open(2) `flags` ask for write access."""
        if flags & os.O_ACCMODE:
            self._refuse()

    def _refuse(self) -> NoReturn:
        if self._log_once is not None:
            self._log_once(logging.WARNING, "this mount is read-only: files and directories cannot be changed (EROFS)")
            self._log_once = None
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))
