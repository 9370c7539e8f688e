"""Amount of memory that this process may use; see proc(5) and cgroups(7)."""

import contextlib
import os
import re
import resource
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path, PurePosixPath

from scoutfs.host.mount_table import MountEntry, mount_table

AMPLE = 1 << 30
"""Usable memory, in bytes, from which most buffers and caches have their full sizes."""
LEAST = 256 << 20
"""Usable memory, in bytes, that a node needs.  Buffers and caches do not shrink any further."""

_MEMINFO = Path("/proc/meminfo")
_OWN_CGROUPS = Path("/proc/self/cgroup")


def scaled(size: int, ample: int = AMPLE) -> int:
    """Return the limit of a buffer or cache whose full size is `size`, in proportion to the memory below `ample`."""
    return size * min(max(_memory_at_start() or ample, LEAST), ample) // ample


def usable_memory() -> int | None:
    """Return the smallest of the host's memory and this process's limits, in bytes; None if none of them is known."""
    limits = []
    total = re.search(r"^MemTotal:\s*(\d+) kB", _read(_MEMINFO), re.MULTILINE)
    if total is not None:
        limits.append(int(total[1]) << 10)
    with contextlib.suppress(OSError):
        limits.extend(cgroup_limits(_read(_OWN_CGROUPS), mount_table()))
    address_space, _ = resource.getrlimit(resource.RLIMIT_AS)
    if address_space != resource.RLIM_INFINITY:
        limits.append(address_space)
    return min(limits, default=None)


def cgroup_limits(cgroups: str, mounts: Sequence[MountEntry]) -> Iterator[int]:
    """Yield the memory limits, in bytes, of a process's cgroups and of their ancestors, as far as `mounts` shows them.

    cgroups: contents of /proc/PID/cgroup, with a line `ID:CONTROLLERS:PATH` for each hierarchy
    """
    for controllers, path in re.findall(r"^\d+:([^:\n]*):(.*)$", cgroups, re.MULTILINE):
        cgroup = PurePosixPath(path)
        for mount in mounts:
            names = _limit_files(controllers, mount)
            # A container may mount only a subtree.  ".." appears if the cgroup is outside the cgroup namespace.
            if not names or ".." in cgroup.parts or not cgroup.is_relative_to(mount.root):
                continue
            own = cgroup.relative_to(mount.root)
            for directory in (own, *own.parents):
                for name in names:
                    text = _read(Path(mount.target, directory, name)).strip()
                    if text.isdecimal():  # version 2 shows "max" if there is no limit
                        yield int(text)


@cache
def _memory_at_start() -> int | None:
    return usable_memory()


def _limit_files(controllers: str, mount: MountEntry) -> tuple[str, ...]:
    """Return the names of the files with memory limits, if `mount` shows the hierarchy that has these controllers."""
    if mount.type == "cgroup2" and not controllers:
        return "memory.max", "memory.high"
    if mount.type == "cgroup" and "memory" in controllers.split(",") and "memory" in mount.options.split(","):
        return ("memory.limit_in_bytes",)
    return ()


def _read(path: Path) -> str:
    """Return the contents of a file, or an empty string if it cannot be read."""
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""
