"""The current `ro` and `noatime` flags of a mount.  FUSE does not report a remount, so the mount table must tell."""

import os
import select
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from scoutfs.host.mount_table import PATH, mount_table


class MountMode(NamedTuple):
    """Functions that return the current flags of a mount; see `AccessMode`."""

    is_read_only: Callable[[], bool]
    is_noatime: Callable[[], bool]


DEFAULT_MODE = MountMode(lambda: False, lambda: False)


class AccessMode:
    """Access mode of the filesystem with the device number `device` ("MAJOR:MINOR").

    is_read_only, is_noatime: the mode at mount time
    """

    def __init__(self, device: str, *, is_read_only: bool, is_noatime: bool) -> None:
        self._device = device
        self._is_read_only = is_read_only
        self._is_noatime = is_noatime
        self._is_current = False
        table = os.open(PATH, os.O_RDONLY | os.O_CLOEXEC)
        weakref.finalize(self, os.close, table)
        self._changes = select.poll()
        self._changes.register(table, select.POLLPRI)

    def is_read_only(self) -> bool:
        """Return True if the filesystem is read-only.  After a lazy unmount, this is the last mode that was seen."""
        # The archiver asks for every file, and a host with containers has thousands of mounts, so `rw` is trusted until
        # the table changes.  A refusal is always checked, because a remount in another namespace raises no event.
        if self._changes.poll(0) or self._is_read_only:
            self._is_current = False
        self._refresh()
        return self._is_read_only

    def is_noatime(self) -> bool:
        """Return True if all its mount points have `noatime`.  A request does not tell through which one it came."""
        if self._changes.poll(0):
            self._is_current = False
        self._refresh()
        return self._is_noatime

    def _refresh(self) -> None:
        if self._is_current:
            return
        with suppress(OSError):
            lines = os.fsdecode(PATH.read_bytes()).split("\n")
            # An open(2) may be waiting, so do not parse the lines of other filesystems.
            likely = mount_table("\n".join(line for line in lines if f" {self._device} " in line))
            if entries := [entry for entry in likely if entry.device == self._device]:
                self._is_read_only = entries[0].is_read_only
                self._is_noatime = all(entry.is_noatime for entry in entries)
            self._is_current = True
