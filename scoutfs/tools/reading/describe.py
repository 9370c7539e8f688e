"""Formatting of inodes as text and JSON, for `ls -l` and `stat`."""

import functools
import grp
import os
import pwd
import stat
import time
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import Inode, file_type
from scoutfs.files.walk import Report
from scoutfs.format.inode import InodeFlag
from scoutfs.tools.json_output import json_name, json_path, json_time

_NANOSECONDS = 1_000_000_000
_HALF_A_YEAR = 31_556_952 // 2


def type_name(inode: Inode) -> str:
    """Return the name of the file type of an inode."""
    return file_type(inode.mode)


def seconds(time_ns: int) -> str:
    """Format nanoseconds since the epoch as SECONDS.NNNNNNNNN, like the kernel module's tool."""
    return f"{time_ns // _NANOSECONDS}.{time_ns % _NANOSECONDS:09}"


def fields(inode: Inode) -> dict[str, Any]:
    """Return all fields of an inode under their on-disk names, plus derived fields such as `type`."""
    found: dict[str, Any] = {"ino": inode.ino, "type": type_name(inode), "mode": f"{stat.S_IMODE(inode.mode):04o}"}
    found |= {name: getattr(inode, name) for name in ("nlink", "uid", "gid")}
    found |= {"size": inode.posix_size, "blocks": inode.blocks}
    if stat.S_ISCHR(inode.mode) or stat.S_ISBLK(inode.mode):
        found["rdev"] = f"{inode.rdev >> 20}:{inode.rdev & 0xFFFFF}"
    found |= {name: seconds(getattr(inode, name)) for name in ("atime", "mtime", "ctime")}
    return (
        found
        | more_fields(inode)
        | {
            "project_id": inode.proj,
            "retention": int(inode.retention),
            "flags": f"{inode.flags:#x}",
            "version": inode.version,
            "next_readdir_pos": inode.next_readdir_pos,
            "next_xattr_id": inode.next_xattr_id,
        }
    )


def more_fields(inode: Inode) -> dict[str, Any]:
    """Return the ScoutFS-specific fields that `stat` prints in the kernel module's tool, in the same order."""
    names = ("meta_seq", "data_seq", "data_version", "online_blocks", "offline_blocks")
    return {name: getattr(inode, name) for name in names} | {"crtime": seconds(inode.crtime)}


def json_fields(inode: Inode) -> dict[str, Any]:
    """Return the same fields as `fields`, with times and flags in their JSON representation."""
    return (
        fields(inode)
        | {name: json_time(getattr(inode, name)) for name in ("atime", "mtime", "ctime", "crtime")}
        | {
            "retention": bool(inode.retention),
            "flags": [flag.name.lower() for flag in InodeFlag if inode.flags & flag],
        }
    )


def json_object(files: Filesystem, path: bytes, inode: Inode, problems: Report) -> dict[str, Any]:
    """Return the JSON object for a file: its path, its inode fields and, for a symbolic link, its `target`."""
    found = json_path(path) | json_fields(inode)
    if inode.is_symlink:
        try:
            found |= json_name("target", files.readlink(inode.ino))
        except ScoutfsError as error:
            problems(path, error)
    return found


@functools.lru_cache(maxsize=10_000)
def user_name(uid: int) -> str:
    """Return the name of a user on this host, or the uid if it has no name."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError, OverflowError:
        return str(uid)


@functools.lru_cache(maxsize=10_000)
def group_name(gid: int) -> str:
    """Return the name of a group on this host, or the gid if it has no name."""
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError, OverflowError:
        return str(gid)


def time_text(time_ns: int, style: str, now_ns: int) -> str:
    """Return a time as `ls -l` prints it, in local time; `style` is a value of `ls --time-style`, including `+FORMAT`.

    A time that the C library cannot convert is returned as seconds.
    """
    whole, fraction = divmod(time_ns, _NANOSECONDS)
    recent = 0 <= now_ns - time_ns < _HALF_A_YEAR * _NANOSECONDS
    formats = {
        "full-iso": "%Y-%m-%d %H:%M:%S.%N %z",
        "long-iso": "%Y-%m-%d %H:%M",
        "iso": "%m-%d %H:%M" if recent else "%Y-%m-%d ",
        "locale": "%b %e %H:%M" if recent else "%b %e  %Y",
    }
    text = style[1:] if style.startswith("+") else formats[style]
    try:
        local = time.localtime(whole)
        return time.strftime(text.replace("%N", f"{fraction:09}"), local)
    except OverflowError, ValueError, OSError:
        return seconds(time_ns)


def size_text(inode: Inode, *, human: bool = False) -> str:
    """Return the size as `ls -l` prints it; for a device, its major and minor number."""
    if stat.S_ISCHR(inode.mode) or stat.S_ISBLK(inode.mode):
        return f"{os.major(inode.device_number)}, {os.minor(inode.device_number)}"
    return human_size(inode.posix_size) if human else str(inode.posix_size)


def human_size(size: int) -> str:
    """Format a size like `ls -h`: rounded up, with one decimal place for values below 10."""
    if size < 1024:
        return str(size)
    for power, unit in enumerate("KMGTPE", 1):
        tenths = -(-size * 10 // 1024**power)
        if tenths < 100:
            return f"{tenths // 10}.{tenths % 10}{unit}"
        rounded = -(-size // 1024**power)
        if rounded < 1024 or unit == "E":
            return f"{rounded}{unit}"
    raise AssertionError(size)
