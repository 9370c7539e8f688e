"""The copy of a repair's report, which outlasts a crash between the commit and the output.

After the commit, no check can find the damaged files again.
"""

import os
import tempfile
import zlib
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from scoutfs.errors import ScoutfsError
from scoutfs.host.paths import sync_directory

_LASTING = "/var/tmp"


class SavedReport:
    """The file that holds the report of one repair of the volume `fsid` on `device` until it has been printed."""

    def __init__(self, fsid: int, device: str) -> None:
        is_usable = "TMPDIR" not in os.environ and os.access(_LASTING, os.W_OK)
        self._directory = Path(_LASTING if is_usable else os.environ.get("TMPDIR") or "/tmp")
        # A copy of the volume, on which a repair is tried first, has the same fsid.
        self._prefix = f"fsck.scoutfs-{fsid:016x}-{zlib.crc32(os.fsencode(os.path.realpath(device))):08x}-"
        self._paths: list[Path] = []

    def earlier(self) -> list[Path]:
        """Return the reports that this user's earlier repairs of the volume have left behind."""
        with suppress(OSError):
            return sorted(it for it in self._directory.glob(f"{self._prefix}*") if it.lstat().st_uid == os.geteuid())
        return []

    def save(self, lines: Iterable[str]) -> None:
        """Store the report durably.  Raises ScoutfsError."""
        try:
            fd, name = tempfile.mkstemp(".txt", self._prefix, self._directory)
            self._paths.append(Path(name))
            with open(fd, "w", errors="surrogateescape") as file:
                file.writelines(f"{line}\n" for line in lines)
                file.flush()
                os.fsync(fd)
            sync_directory(self._directory)
        except OSError as error:
            text = f"{self._directory}: {error.strerror}: the list of damaged files cannot be saved before the repair"
            raise ScoutfsError(f"{text}: set TMPDIR to a writable directory", error.errno or 0) from error

    def discard(self) -> None:
        """Remove what `save` has stored."""
        for path in self._paths:
            path.unlink(missing_ok=True)
