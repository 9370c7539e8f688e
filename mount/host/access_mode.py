"""The current access mode of a mount, `ro` or `rw`.  FUSE does not report a remount, so the mount table must tell."""

from __future__ import annotations

import os
import select
import weakref
from contextlib import suppress

from scoutfs.host.mount_table import PATH, mount_table


class AccessMode:
    """Access mode of the filesystem with the device number `device` ("MAJOR:MINOR").

    is_read_only: the mode at mount time
    """

    def __init__(self, device: str, *, is_read_only: bool) -> None:
        self._device = device
        self._is_read_only = is_read_only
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
        if not self._is_current:
            with suppress(OSError):
                modes = (entry.is_read_only for entry in mount_table() if entry.device == self._device)
                self._is_read_only = next(modes, self._is_read_only)
                self._is_current = True
        return self._is_read_only
