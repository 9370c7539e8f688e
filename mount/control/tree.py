"""The `.scoutfs` directory: the kernel module's sysfs directory, plus our own files (spec 02 §9.1).

    fsid, rid, format_version, data_device_maj_min
                                the identity of the volume and of this node
    quorum/status, is_leader    the state of the election; only on a quorum member
    fence/RID/                  a fence request, answered by a write to `fenced` or `error`; only on a quorum member
    mount_options/NAME          the options that can be written, the quorum slot and the metadata device
    volume_options/NAME         the options that are stored in the superblock
    srch/compact_delay_ms       the time between checks for search files to compact
    counters/NAME               one file for each counter

The kernel module does not have these:

    connection, waiting         the connection to the server, and what the node is waiting for
    options                     the mount options, with their current values
    pids, control               the node's processes, and its socket for commands
    key_ids                     the IDs of the shared keys
    metrics                     the node's statistics, as JSON
    load, load_by_caller        the counters of all nodes, as JSON; the second with their users and programs
    log, errors, requests       recent messages, failed requests, and blocked requests
    locks                       the file locks of all nodes, as JSON

scoutfs(5) describes the contents.  `control_directory` builds the tree, `ControlTree` gives its entries inode numbers,
and `filesystem` serves them through pyfuse3.

Contents are generated from memory when a file is read.  Only a `File` with a `refresh` function may block, for a few
seconds at most, because it asks a device or the server.
"""

import errno
import json
import logging
import os
import stat
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal, NoReturn, Protocol

from scoutfs.client.volume.ino_pools import INO_MAX
from scoutfs.counters import COUNTER_NAMES
from scoutfs.errors import ScoutfsError
from scoutfs.mount.control.running_options import RunningOptions
from scoutfs.mount.options import COMPACT_DELAY, NUMBERS, NumberOption
from scoutfs.quorum.status import PAGE_SIZE, QuorumStatus, format_status

NAME = b".scoutfs"
"""Name of the directory in the root of the mount.  A lookup finds it, but listings omit it."""

FIRST_INO = INO_MAX + 1
"""First inode number of the control directory.  The volume's inode numbers count up from 1 and never reach it."""

_ZONE_BLOCKS = NumberOption("data_alloc_zone_blocks", 1 << 20, 2**52 - 1, 0)
"""Definition of the volume option `data_alloc_zone_blocks`, in 4 KiB blocks.

The server also checks the value against the size of the volume.
"""

WRITE_MAX = PAGE_SIZE
"""Maximum number of bytes in one write to a file."""


@dataclass(frozen=True, slots=True)
class File:
    """A file; all functions may raise OSError.

    read: returns the contents
    write: takes the data of one write(2), and may return an awaitable; None for a read-only file
    refresh: updates what `read` returns
    private: True if only the owner of the mount and root may read the file
    """

    read: Callable[[], bytes]
    write: Callable[[bytes], Awaitable[None] | None] | None = None
    refresh: Callable[[], Awaitable[None]] | None = None
    private: bool = False

    @property
    def mode(self) -> int:
        """Type and permissions."""
        if self.private:
            return stat.S_IFREG | 0o400
        return stat.S_IFREG | (0o444 if self.write is None else 0o644)


@dataclass(frozen=True, slots=True)
class Directory:
    """A directory; `entries` returns its current contents."""

    entries: Callable[[], Mapping[str, TreeEntry]]

    @property
    def mode(self) -> int:
        """Type and permissions."""
        return stat.S_IFDIR | 0o755


type TreeEntry = File | Directory


class Fence(Protocol):
    """A fence request, shown in `fence/`."""

    @property
    def rid(self) -> int: ...
    @property
    def address(self) -> str: ...
    @property
    def reason(self) -> str: ...
    @property
    def fenced(self) -> bool: ...
    @property
    def error(self) -> bool: ...
    @property
    def replay_error(self) -> str: ...
    def age(self, now: float) -> int: ...


class ShownMember(Protocol):
    """The control directory's interface to the quorum member, for showing its state and answering fence requests."""

    @property
    def status(self) -> QuorumStatus | None: ...
    @property
    def is_leader(self) -> bool: ...
    @property
    def fences(self) -> Iterable[Fence]: ...
    def answer_fence(self, rid: int, answer: Literal["fenced", "error"], /) -> None: ...


class LiveOptions(Protocol):
    """The options of the volume, see `scoutfs.mount.control.volume_options`."""

    @property
    def zone_blocks(self) -> int | None: ...
    async def refresh(self) -> None: ...
    async def set_zone_blocks(self, value: int | None, /) -> None: ...


class ShownLoad(Protocol):
    """The load of the cluster, see `scoutfs.mount.control.load`."""

    @property
    def totals_text(self) -> str: ...
    @property
    def callers_text(self) -> str: ...
    async def refresh(self) -> None: ...


class ShownNode(Protocol):
    """The state of a node that the directory shows.  Texts end with a newline unless they are empty."""

    @property
    def device(self) -> tuple[int, int]: ...
    @property
    def fmt_vers(self) -> int: ...
    @property
    def fsid(self) -> int: ...
    @property
    def rid(self) -> int: ...
    @property
    def metadata_path(self) -> str: ...
    @property
    def volume_options(self) -> LiveOptions: ...
    @property
    def options(self) -> RunningOptions: ...
    @property
    def member(self) -> ShownMember | None: ...
    @property
    def load(self) -> ShownLoad: ...
    @property
    def leaving(self) -> bool: ...
    async def list_locks(self) -> dict[str, Any] | None: ...
    def now(self) -> float: ...
    def counters(self) -> Mapping[str, int]: ...
    def log(self, level: int, text: str, /) -> None: ...
    def connection_text(self) -> str: ...
    def waiting_text(self) -> str: ...
    def pids_text(self) -> str: ...
    def keys_text(self) -> str: ...
    def log_text(self) -> str: ...
    def errors_text(self) -> str: ...
    def requests_text(self) -> str: ...
    def metrics_text(self) -> str: ...
    async def refresh_metrics(self) -> None: ...
    def control_text(self) -> str: ...


def control_directory(node: ShownNode) -> Directory:
    """Return the root of the control tree for a node."""
    files = _identity_files(node) | _own_files(node)
    if not node.options.given.norecovery:
        files["key_ids"] = _text_file(node.keys_text)
    directories: dict[str, TreeEntry] = {
        "counters": _counters(node),
        "srch": _fixed({COMPACT_DELAY.name: _option_file(node.options, COMPACT_DELAY)}),
        "volume_options": _fixed({"data_alloc_zone_blocks": _zone_blocks_file(node)}),
    }
    options = _mount_options(node)

    def entries() -> Mapping[str, TreeEntry]:
        found = files | directories
        if (member := node.member) is not None:
            found |= {"quorum": _quorum(node, member), "fence": _fences(node, member)}
        # Like the kernel module, remove the options as the first step of an unmount, so that they can no longer change.
        return found if node.leaving else found | {"mount_options": options}

    return Directory(entries)


class ControlTree:
    """Mapping between inode numbers and the files and directories below `root`.

    A path keeps its inode number at least until the kernel forgets the inode, even if `root` is replaced.  The methods
    raise OSError (ENOENT) for a path that no longer exists.
    """

    def __init__(self, root: Directory) -> None:
        self.root = root
        self._paths: dict[int, tuple[str, ...]] = {FIRST_INO: ()}
        self._numbers: dict[tuple[str, ...], int] = {(): FIRST_INO}
        self._lookups: dict[int, int] = {}
        self._next = FIRST_INO + 1

    def entry(self, ino: int) -> TreeEntry:
        """Return the file or directory with the inode number `ino`."""
        entry: TreeEntry = self.root
        for name in self._path(ino):
            entry = self._entries(entry).get(name) or _absent()
        return entry

    def lookup(self, parent: int, name: bytes) -> tuple[int, TreeEntry]:
        """Return the inode number and entry of `name` in the directory `parent`, and increment its lookup count."""
        text = os.fsdecode(name)
        entry = self._entries(self.entry(parent)).get(text) or _absent()
        ino = self._number((*self._path(parent), text))
        self.remember(ino)
        return ino, entry

    def entries(self, ino: int) -> list[tuple[bytes, int, TreeEntry]]:
        """Return (name, inode number, entry) for everything in the directory `ino`, sorted by name."""
        path = self._path(ino)
        entries = self._entries(self.entry(ino))
        return [(os.fsencode(name), self._number((*path, name)), entry) for name, entry in sorted(entries.items())]

    def parent(self, ino: int) -> int:
        """Return the number of the directory that contains `ino`; the root contains itself."""
        return self._number(self._path(ino)[:-1])

    def remember(self, ino: int) -> None:
        """Increment the lookup count of `ino`."""
        self._lookups[ino] = self._lookups.get(ino, 0) + 1

    def forget(self, ino: int, count: int) -> None:
        """Subtract `count` from the lookup count of `ino`."""
        left = self._lookups.get(ino, 0) - count
        if left > 0:
            self._lookups[ino] = left
            return
        self._lookups.pop(ino, None)
        # Only fence requests come and go.  The other paths keep their numbers, which programs may compare.
        path = self._paths.get(ino, ())
        if path[:1] == ("fence",) and len(path) > 1:
            del self._paths[ino]
            del self._numbers[path]

    def _path(self, ino: int) -> tuple[str, ...]:
        return self._paths[ino] if ino in self._paths else _absent()

    def _number(self, path: tuple[str, ...]) -> int:
        ino = self._numbers.get(path)
        if ino is None:
            ino = self._next
            self._next += 1
            self._numbers[path] = ino
            self._paths[ino] = path
        return ino

    @staticmethod
    def _entries(entry: TreeEntry) -> Mapping[str, TreeEntry]:
        if isinstance(entry, File):
            raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
        return entry.entries()


def _identity_files(node: ShownNode) -> dict[str, TreeEntry]:
    return {
        "data_device_maj_min": _text_file(lambda: "{}:{}\n".format(*node.device)),
        "format_version": _text_file(lambda: f"{node.fmt_vers}\n"),
        "fsid": _text_file(lambda: f"{node.fsid:016x}\n"),
        "rid": _text_file(lambda: f"{node.rid:016x}\n"),
    }


def _own_files(node: ShownNode) -> dict[str, TreeEntry]:
    """Return the files that the kernel module does not have."""
    return {
        "connection": _text_file(node.connection_text),
        "control": _text_file(node.control_text),
        # Errors, the log and requests are private: they name files, which may be in private directories.
        "errors": _private_file(node.errors_text),
        "load": File(lambda: node.load.totals_text.encode(), refresh=node.load.refresh),
        "load_by_caller": File(lambda: node.load.callers_text.encode(), refresh=node.load.refresh, private=True),
        "locks": _locks_file(node),
        "log": _private_file(node.log_text),
        "metrics": File(lambda: os.fsencode(node.metrics_text()), refresh=node.refresh_metrics),
        "options": _text_file(lambda: node.options.text + "\n"),
        "pids": _text_file(node.pids_text),
        "requests": _private_file(node.requests_text),
        "waiting": _text_file(node.waiting_text),
    }


def _locks_file(node: ShownNode) -> File:
    """Return the control file that lists the file locks of all nodes as JSON.

    The file contains `null` if this node uses local locks.
    """
    listing: dict[str, Any] | None = None

    async def refresh() -> None:
        nonlocal listing
        listing = await node.list_locks()

    return File(lambda: f"{json.dumps(listing)}\n".encode(), refresh=refresh, private=True)


def _counters(node: ShownNode) -> Directory:
    def counter(name: str) -> File:
        return File(lambda: b"%d\n" % node.counters().get(name, 0), _refuse_write)

    return _fixed({name: counter(name) for name in COUNTER_NAMES})


def _mount_options(node: ShownNode) -> Directory:
    files: dict[str, TreeEntry] = {
        name: _option_file(node.options, option) for name, option in NUMBERS.items() if option.writable
    }
    files["metadev_path"] = _text_file(lambda: node.metadata_path)
    files["quorum_slot_nr"] = _text_file(lambda: f"{node.options['quorum_slot_nr']}\n")
    return _fixed(files)


def _quorum(node: ShownNode, member: ShownMember) -> Directory:
    def status() -> str:
        if member.status is None:
            return ""
        now = node.now()
        # The member restarts its timer more often than it reports, so a deadline in the past is not overdue.
        return format_status(replace(member.status, timeout=max(member.status.timeout, now)), now)

    return _fixed(
        {"status": _text_file(status), "is_leader": _text_file(lambda: "1" if member.is_leader else "0")},
    )


def _fences(node: ShownNode, member: ShownMember) -> Directory:
    return Directory(lambda: {f"{fence.rid:016x}": _fence(node, member, fence) for fence in member.fences})


def _fence(node: ShownNode, member: ShownMember, fence: Fence) -> Directory:
    def answer(which: Literal["fenced", "error"]) -> Callable[[bytes], None]:
        # Any write counts as the answer, even "0" (spec 02 §6.2).
        return lambda data: member.answer_fence(fence.rid, which)

    intent_log = {"intent_log": _text_file(lambda: f"{fence.replay_error}\n")} if fence.replay_error else {}
    return _fixed(
        {
            **intent_log,
            "elapsed_secs": _text_file(lambda: str(fence.age(node.now()))),
            "fenced": _text_file(lambda: str(int(fence.fenced)), answer("fenced")),
            "error": _text_file(lambda: str(int(fence.error)), answer("error")),
            "inet_addr": _text_file(lambda: fence.address),
            "ipv4_addr": _text_file(lambda: fence.address),
            "reason": _text_file(lambda: fence.reason),
            "rid": _text_file(lambda: f"{fence.rid:016x}"),
        }
    )


def _zone_blocks_file(node: ShownNode) -> File:
    options = node.volume_options

    def read() -> bytes:
        return b"" if options.zone_blocks is None else b"%d" % options.zone_blocks

    async def write(data: bytes) -> None:
        # As in the kernel module, an empty line clears the option.
        try:
            text = data.decode("utf-8-sig", "backslashreplace").removesuffix("\n")
            await options.set_zone_blocks(None if data.startswith(b"\n") else _ZONE_BLOCKS.parse(text))
        except ScoutfsError as error:
            node.log(logging.ERROR, f"volume_options/{_ZONE_BLOCKS.name} was not changed: {error}")
            raise OSError(error.errno or errno.EIO, str(error)) from error

    return File(read, write, options.refresh)


def _option_file(options: RunningOptions, option: NumberOption) -> File:
    return _text_file(lambda: str(options[option.name]), lambda data: options.write(option, data))


def _text_file(read: Callable[[], str], write: Callable[[bytes], None] | None = None) -> File:
    return File(lambda: os.fsencode(read()), write)


def _private_file(read: Callable[[], str]) -> File:
    return File(lambda: os.fsencode(read()), private=True)


def _fixed(entries: Mapping[str, TreeEntry]) -> Directory:
    return Directory(lambda: entries)


def _refuse_write(data: bytes) -> None:
    raise OSError(errno.EIO, os.strerror(errno.EIO))


def _absent() -> NoReturn:
    raise OSError(errno.ENOENT, os.strerror(errno.ENOENT))
