"""Information from /proc about the host's processes: parents, children, names, users and mappings.

All functions block.  They return an empty result for a process that has exited or is hidden.
"""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from scoutfs.host.quoting import printable
from scoutfs.host.scheduling import read_status

_MAPPING = re.compile(rb"^\S+ \S+ \w+ (\w+):(\w+) (\d+) ", re.MULTILINE)
"""Pattern for a line of /proc/PID/maps.  It captures the major and minor numbers (hexadecimal) and the inode number."""


def other_pids() -> list[int]:
    """Return the PIDs of all processes, except init and this one."""
    pids = (int(name) for name in os.listdir("/proc") if name.isdecimal())
    return [pid for pid in pids if pid not in (1, os.getpid())]


def lineage(tid: int) -> Iterator[int]:
    """Yield the PID of a thread's process, followed by the PIDs of its ancestors, nearest first."""
    status = read_status(tid)
    yield from _numbers(status, b"Tgid")
    while (parents := _numbers(status, b"PPid")) and parents[0]:
        yield parents[0]
        status = read_status(parents[0])


def children_of(pid: int) -> set[int]:
    """Return the PIDs of the children of a process."""
    with suppress(OSError):
        tids = os.listdir(f"/proc/{pid}/task")
        return {int(child) for tid in tids for child in _read(f"/proc/{pid}/task/{tid}/children").split()}
    return set()


def group_of(pid: int) -> int:
    """Return the process group of a process, 0 if it has exited."""
    try:
        return os.getpgid(pid)
    except OSError:
        return 0


def running_thread(pid: int) -> int:
    """Return the ID of a live thread in process `pid`, or 0 if there is none.

    The main thread can exit before the others, and /proc/PID then shows neither descriptors nor mappings.
    """
    with suppress(OSError):
        for tid in sorted(map(int, os.listdir(f"/proc/{pid}/task")), key=lambda tid: tid != pid):
            if b"\nVmSize:" in read_status(tid):
                return tid
    return 0


def mapped_inodes(tid: int, device: str) -> set[int]:
    """Return the inode numbers of the files on `device` ("MAJOR:MINOR") that a thread has memory-mapped."""
    found = _MAPPING.findall(_read(f"/proc/{tid}/maps"))
    return {int(ino) for major, minor, ino in found if _device(major, minor) == device}


def name_of(pid: int) -> str:
    """Return the name of a process.  The name is user-controlled, so unprintable characters are replaced with "?"."""
    return printable(_read(f"/proc/{pid}/comm").removesuffix(b"\n"))


def program_of(tid: int) -> str:
    """Return the name of a thread's process.  Many programs give their threads other names."""
    pid = next(lineage(tid), 0)
    return name_of(pid) if pid else ""


def users_of(pid: int) -> set[int]:
    """Return the real and saved user IDs of a process, which determine who may signal it (see kill(2))."""
    return set(_numbers(read_status(pid), b"Uid")[::2])


def _device(major: bytes, minor: bytes) -> str:
    return f"{int(major, 16)}:{int(minor, 16)}"


def _numbers(status: bytes, field: bytes) -> list[int]:
    found = re.search(rb"\n%s:([\t\d]+)" % field, status)
    return [] if found is None else [int(number) for number in found[1].split()]


def _read(path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError:
        return b""
