"""Filesystems in memory, served to the kernel by the handlers of writable mounts."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from tests.mounted.warm import Forked, warm_server


class MemoryMount:
    """A mounted filesystem; `tell` runs operations of other mounts, see `tests.mount.memory_mount`."""

    def __init__(self, directory: Path, process: Forked) -> None:
        self.directory, self._process = directory, process
        self._control = -1

    def tell(self, *command: Any) -> Any:
        """Send a command; return its reply."""
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(command) + "\n")
        self._process.stdin.flush()
        return json.loads(self._line())

    def control(self, name: str) -> str:
        """Return the contents of a control file."""
        # a lookup of the directory itself would be queued behind others in the root directory
        with open(name, opener=partial(os.open, dir_fd=self._control)) as file:
            return file.read()

    def _line(self) -> str:
        assert self._process.stdout is not None
        return self._process.stdout.readline().strip()

    def start(self) -> None:
        """Wait until it is mounted."""
        assert self._line() == "mounted"
        self._control = os.open(self.directory / ".scoutfs", os.O_RDONLY | os.O_DIRECTORY)

    def finish(self) -> None:
        """Unmount, and check that the volume is undamaged."""
        assert self.control("errors") == ""
        os.close(self._control)
        self._control = -1
        subprocess.run(["umount", self.directory], check=True, timeout=30)
        output, errors = self._process.communicate(timeout=60)
        unexpected = [line for line in errors.splitlines() if "are offline" not in line]
        assert (output.split(), unexpected) == (["clean"], [])

    def end(self) -> None:
        """Remove the mount in any state."""
        if self._control >= 0:
            os.close(self._control)
        if os.path.ismount(self.directory) or self._process.poll() is None:
            subprocess.run(["umount", "-l", self.directory], check=False, timeout=30, capture_output=True)
            if self._process.poll() is None:
                self._process.kill()
        self._process.communicate(timeout=30)


@contextmanager
def memory_mount(directory: Path, blocks: int = 1 << 20, *words: str) -> Iterator[MemoryMount]:
    """Mount a filesystem in memory with `blocks` data blocks at `directory`; check at the end that it is undamaged.

    For `words` see `tests.mount.memory_mount`.
    """
    directory.mkdir()
    process = warm_server().start(["memory_mount", str(directory), str(blocks), *words], os.environ)
    mount = MemoryMount(directory, process)
    try:
        mount.start()
        yield mount
        mount.finish()
    finally:
        mount.end()
