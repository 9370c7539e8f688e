"""Parsing and formatting of mount options (spec 02 §1).

The option string from mount(8) mixes three kinds of options, which this module separates: ScoutFS options, generic
options for the kernel, and options that are only recorded in user space.  Parsing is strict, and accesses no devices or
paths.  Options are displayed in the same order as by the kernel module.
"""

from __future__ import annotations

import errno
import grp
import re
import signal
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import IntFlag
from types import MappingProxyType
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.quorum.timeouts import HEARTBEAT_TIMEOUT_DEFAULT_MS


class OptionError(ScoutfsError):
    """The error for a rejected mount option.  The message names the option, its value and the allowed values."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EINVAL)


@dataclass(frozen=True, slots=True)
class NumberOption:
    """The definition of a numeric mount option.

    low, high: the allowed range, inclusive
    writable: the option can be changed at run time through `.scoutfs/mount_options/`
    shown: the option appears in the option string
    once: giving the option twice is an error; otherwise the last value wins
    """

    name: str
    low: int
    high: int
    default: int
    writable: bool = True
    shown: bool = True
    once: bool = False

    def parse(self, text: str) -> int:
        """Parse a decimal, hexadecimal (0x) or octal (leading 0) value and check its range.  Raises OptionError."""
        if _NUMBER.fullmatch(text):
            digits = text.lstrip("+")
            if digits[:2] in ("0x", "0X"):
                base = 16
            elif digits[0] == "0" and len(digits) > 1:
                base = 8
            else:
                base = 10
            value = int(digits, base)
            if self.low <= value <= self.high:
                return value
        raise OptionError(f"invalid {self.name} value {_quoted(text)}: expected {self.allowed}")

    @property
    def allowed(self) -> str:
        """A description of the allowed range, for error messages."""
        return f"{self.low} or {self.high}" if self.high - self.low == 1 else f"a number from {self.low} to {self.high}"


# As in the kernel, the number of digits is limited, here to several times what a 64-bit value needs.
_NUMBER = re.compile(r"\+?(0[xX][0-9a-fA-F]{1,40}|0[0-7]{0,60}|[1-9][0-9]{0,60})", re.ASCII)

MAX_INT = 2**31 - 1

NUMBERS: Mapping[str, NumberOption] = MappingProxyType(
    {
        option.name: option
        for option in (
            NumberOption("data_prealloc_blocks", 1, 2**52 - 1, 2048),
            NumberOption("data_prealloc_contig_only", 0, 1, 1),
            NumberOption("evict_timeout_ms", 5000, 3_600_000, 30_000, shown=False),
            NumberOption("ino_alloc_per_lock", 1, 1024, 1024),
            NumberOption("lock_idle_count", 32, 100_000, 10_000, shown=False),
            NumberOption("log_merge_wait_timeout_ms", 100, 60_000, 500, shown=False),
            # Each cached leaf is a memory mapping, and by default Linux allows a process only 65,530 separate ones.
            NumberOption("metadata_cache_mb", 0, 4096, 0, shown=False),
            NumberOption("orphan_scan_delay_ms", 100, 60_000, 10_000, once=True),
            NumberOption("quorum_heartbeat_timeout_ms", 2000, 60_000, HEARTBEAT_TIMEOUT_DEFAULT_MS, shown=False),
            NumberOption("quorum_slot_nr", 0, 14, -1, writable=False, once=True),
            # The kernel module accepts 3001 and up, but its connections do not work with less than 4000.
            NumberOption("tcp_keepalive_timeout_ms", 4000, MAX_INT, 24_000, writable=False),
        )
    }
)
"""The numeric options by name.  The kernel module has all except `evict_timeout_ms` and `metadata_cache_mb`."""

COMPACT_DELAY = NumberOption("compact_delay_ms", 1000, 60_000, 10_000)
"""Definition of the control file `srch/compact_delay_ms`, which is not a mount option but is parsed like one."""

NOT_A_MEMBER = -1
"""The value of `quorum_slot_nr` for a node that is not a quorum member."""

WAIT_SECONDS_MAX = 31 * 24 * 3600


class MountFlag(IntFlag):
    """The mount(2) flags that correspond to the generic mount options."""

    NONE = 0
    RDONLY = 1
    NOSUID = 2
    NODEV = 4
    NOEXEC = 8
    SYNCHRONOUS = 16
    REMOUNT = 32
    DIRSYNC = 128
    NOSYMFOLLOW = 256
    NOATIME = 1024
    NODIRATIME = 2048
    SILENT = 1 << 15
    LAZYTIME = 1 << 25


_ALWAYS = MountFlag.NOATIME
"""Flags set on every mount.  Reads never update the atime, and NOATIME is the only way for programs to know that."""

# option -> (flags it sets, flags it clears)
_FLAGS: Mapping[str, tuple[MountFlag, MountFlag]] = MappingProxyType(
    {
        "ro": (MountFlag.RDONLY, MountFlag.NONE),
        "rw": (MountFlag.NONE, MountFlag.RDONLY),
        "nosuid": (MountFlag.NOSUID, MountFlag.NONE),
        "suid": (MountFlag.NONE, MountFlag.NOSUID),
        "nodev": (MountFlag.NODEV, MountFlag.NONE),
        "dev": (MountFlag.NONE, MountFlag.NODEV),
        "noexec": (MountFlag.NOEXEC, MountFlag.NONE),
        "exec": (MountFlag.NONE, MountFlag.NOEXEC),
        "sync": (MountFlag.SYNCHRONOUS, MountFlag.NONE),
        "async": (MountFlag.NONE, MountFlag.SYNCHRONOUS),
        "dirsync": (MountFlag.DIRSYNC, MountFlag.NONE),
        "nosymfollow": (MountFlag.NOSYMFOLLOW, MountFlag.NONE),
        "symfollow": (MountFlag.NONE, MountFlag.NOSYMFOLLOW),
        "nodiratime": (MountFlag.NODIRATIME, MountFlag.NONE),
        "diratime": (MountFlag.NONE, MountFlag.NODIRATIME),
        "lazytime": (MountFlag.LAZYTIME, MountFlag.NONE),
        "nolazytime": (MountFlag.NONE, MountFlag.LAZYTIME),
        "silent": (MountFlag.SILENT, MountFlag.NONE),
        "loud": (MountFlag.NONE, MountFlag.SILENT),
        "remount": (MountFlag.REMOUNT, MountFlag.NONE),
        "defaults": (MountFlag.NONE, MountFlag.NONE),
        # the kernel has no mandatory locks any more, and FUSE refuses the flag
        "nomand": (MountFlag.NONE, MountFlag.NONE),
        "noiversion": (MountFlag.NONE, MountFlag.NONE),
        # These have no effect (see `_ALWAYS`), but are accepted because an fstab entry may contain any of them.
        **dict.fromkeys(
            ("atime", "noatime", "relatime", "norelatime", "strictatime", "nostrictatime"),
            (MountFlag.NONE, MountFlag.NONE),
        ),
    }
)

# Options that are meant for mount(8) or systemd, or that have no effect.  mount(8) has already converted `user` and the
# like to flags.  The options that still matter after mounting are recorded in utab.
_IGNORED = frozenset({"auto", "noauto", "nouser", "nousers", "noowner", "nogroup", "default_permissions"})
_RECORDED = frozenset({"_netdev", "user", "users", "owner", "group"})
_RECORDED_WITH_VALUE = ("x-", "X-", "user=", "comment=", "uhelper=", "helper=")
# The kernel shows these for every FUSE mount, so mount(8) passes them back to us on a remount.
_SHOWN_BY_KERNEL = frozenset({"user_id", "group_id", "max_read", "blksize"})
_SECURITY = ("context", "fscontext", "defcontext", "rootcontext")

# ScoutFS options that are not numbers, for error messages
_OTHER_NAMES = (
    "acl",
    "noacl",
    "metadev_path",
    "foreground",
    "wait",
    "log",
    "key_file",
    "fence",
    "on_fence",
    "lost_lock_signal",
    "allow_other",
    "noallow_other",
    "nofail",
    "norecovery",
    "local_lock",
    "archive_group",
    "user_archive",
)

_NEEDED: Mapping[str, str] = MappingProxyType(
    {
        "metadev_path": "the path of the metadata device",
        "archive_group": "the name or number of a group",
        "fence": "local or agent",
        "on_fence": "rejoin or stay",
        "lost_lock_signal": "the name of a signal, such as TERM",
        "log": "the path of a file",
        "key_file": "the path of a file created by 'scoutfs key new FILE'",
    }
)

_HINTS: Mapping[str, str] = MappingProxyType(
    {
        "loop": "an image file can be mounted as it is, and all mounts of it must use one device",
        "offset": "create a loop device for that part of the file with losetup, and mount it",
        "sizelimit": "create a loop device for that part of the file with losetup, and mount it",
        "mand": "FUSE has no mandatory locks",
    }
)


@dataclass(frozen=True, slots=True)
class MountOptions:
    """The parsed options of one mount.

    numbers: a value for every name in `NUMBERS`
    finds_slot: take the quorum slot that has one of this host's addresses, even if it is added later; see `with_slot`
    metadev_path: path of the metadata device, or None for a single-device volume
    wait: seconds that the mount command waits for the filesystem to become usable (None: no wait; infinity: no limit)
    log: path of the log file, or None for syslog or standard error
    key_file: path of the file with the shared keys, or None if the cluster uses no keys
    local_fencing: fence nodes on this host directly, instead of leaving that to a fence agent
    rejoins: rejoin the cluster after being fenced
    lost_lock_signal: signal to send to the holders of file locks when the node is fenced
    allow_other: let other users access the mount; None if the option was not given
    nofail: do not treat a missing device as an error
    norecovery: read the volume without joining a cluster
    local_lock: file locks apply only within this node
    archive_group: group whose members, like administrators, may archive files and list the whole volume
    user_archive: grant those rights to every user, as the kernel module does
    flags: generic flags for mount(2)
    security: SELinux options to pass to the kernel
    recorded: options that are only recorded in utab
    """

    numbers: Mapping[str, int] = field(
        default_factory=lambda: MappingProxyType({name: option.default for name, option in NUMBERS.items()})
    )
    finds_slot: bool = False
    acl: bool = True
    metadev_path: str | None = None
    foreground: bool = False
    wait: float | None = None
    log: str | None = None
    key_file: str | None = None
    local_fencing: bool = True
    rejoins: bool = True
    lost_lock_signal: signal.Signals | None = None
    allow_other: bool | None = None
    nofail: bool = False
    norecovery: bool = False
    local_lock: bool = False
    archive_group: int | None = None
    user_archive: bool = False
    flags: MountFlag = _ALWAYS
    security: tuple[str, ...] = ()
    recorded: tuple[str, ...] = ()

    @property
    def slot(self) -> int:
        """The node's quorum slot, or `NOT_A_MEMBER` if it has none."""
        return self.numbers["quorum_slot_nr"]

    @property
    def is_member(self) -> bool:
        """True if the node has a quorum slot, and so takes part in elections."""
        return self.slot != NOT_A_MEMBER

    @property
    def read_only(self) -> bool:
        """True if the mount starts out read-only.  Only `norecovery` keeps the node from writing to the devices."""
        return bool(self.flags & MountFlag.RDONLY)

    def with_slot(self, slot: int) -> MountOptions:
        """Return a copy with the quorum slot set to `slot`, for example once `quorum_slot_nr=auto` is resolved."""
        return replace(self, numbers=MappingProxyType({**self.numbers, "quorum_slot_nr": slot}))


def parse_options(text: str, *, sloppy: bool = False) -> MountOptions:
    """Parse the comma-separated argument of `-o`.  Raises OptionError for the first invalid option.

    A comma inside double quotes is not a separator.  Empty items are ignored, and so are unknown options if `sloppy`.
    """
    numbers = {name: option.default for name, option in NUMBERS.items()}
    given: set[str] = set()
    changes: dict[str, Any] = {}
    flags = _ALWAYS
    security: list[str] = []
    recorded: list[str] = []
    items = list(split_options(text))
    is_remount = "remount" in items
    for item in items:
        name, equals, value = item.partition("=")
        if name in NUMBERS and equals:
            option = NUMBERS[name]
            # On a remount, mount(8) appends the new options to the current ones, so duplicates are normal.
            if option.once and name in given and not is_remount:
                raise OptionError(f"option {name} is given twice, the second time as {_quoted(value)}: give it once")
            if name == "quorum_slot_nr":
                changes["finds_slot"] = value == "auto"
            means_no_slot = value in ("auto", "none") or (value == "-1" and is_remount)
            if name == "quorum_slot_nr" and means_no_slot:
                numbers[name] = NOT_A_MEMBER
            else:
                numbers[name] = option.parse(value)
        elif not equals and item in _FLAGS:
            sets, clears = _FLAGS[item]
            flags = flags & ~clears | sets
        elif item in _IGNORED:
            pass
        elif item in _RECORDED or item.startswith(_RECORDED_WITH_VALUE):
            recorded.append(item)
        elif equals and value and name in _SECURITY:
            security.append(f'{name}="{value}"' if "," in value else item)
        elif change := _own_option(name, value if equals else None):
            changes.update(change)
        # A malformed key_file is an error even if `sloppy`: the node must not run without its intended key.
        elif name == "key_file" or not (sloppy or (is_remount and name in _SHOWN_BY_KERNEL)):
            raise _unknown(item)
        given.add(name)
    return replace(
        MountOptions(),
        numbers=MappingProxyType(numbers),
        flags=flags,
        security=tuple(security),
        recorded=tuple(recorded),
        **changes,
    )


def check_combination(options: MountOptions) -> None:
    """Raise OptionError if the options contradict each other."""
    if options.norecovery and not options.read_only:
        raise OptionError("norecovery reads a volume without its cluster, so the mount must not write: add ro")
    if options.norecovery and options.is_member:
        text = f"norecovery with quorum_slot_nr={options.slot}: a mount without a cluster cannot be a quorum member"
        raise OptionError(f"{text}: remove one of them")


def split_options(text: str) -> Iterator[str]:
    """Split an option string at unquoted commas, and strip the quotes.  Raises OptionError for an unclosed quote."""
    if text.count('"') % 2:
        raise OptionError(f"Unknown or malformed option {_quoted(text)}: a double quote is not closed")
    for item in _ITEM.findall(text):
        if item:
            yield item.replace('"', "")


_ITEM = re.compile(r'(?:[^,"]|"[^"]*")+')


def option_string(options: MountOptions, numbers: Mapping[str, int] | None = None) -> str:
    """Format the options as a comma-separated string, in the order that the kernel module uses (spec 02 §1.1).

    numbers: current values of the options that were changed at run time
    """
    numbers = {**options.numbers, **(numbers or {})}
    items = {name: f"{name}={numbers[name]}" for name, option in NUMBERS.items() if option.shown}
    if numbers["quorum_slot_nr"] == NOT_A_MEMBER:
        del items["quorum_slot_nr"]
    items["acl" if options.acl else "noacl"] = "acl" if options.acl else "noacl"
    for name, path in (("metadev_path", options.metadev_path), ("key_file", options.key_file)):
        if path is not None:
            items[name] = f'{name}="{path}"' if "," in path else f"{name}={path}"
    if options.norecovery:
        items["norecovery"] = "norecovery"
    if options.local_lock:
        items["local_lock"] = "local_lock"
    if options.archive_group is not None:
        items["archive_group"] = f"archive_group={options.archive_group}"
    if options.user_archive:
        items["user_archive"] = "user_archive"
    if not options.local_fencing:
        items["fence"] = "fence=agent"
    if not options.rejoins:
        items["on_fence"] = "on_fence=stay"
    if options.lost_lock_signal is not None:
        items["lost_lock_signal"] = f"lost_lock_signal={options.lost_lock_signal.name.removeprefix('SIG')}"
    return ",".join(items[name] for name in sorted(items))


def _own_option(name: str, value: str | None) -> dict[str, Any] | None:
    """Parse a non-numeric ScoutFS option.  Return the `MountOptions` fields that it sets, or None if it is unknown."""
    match name, value:
        case "acl", None:
            return {"acl": True}
        case "noacl", None:
            return {"acl": False}
        case "metadev_path", str(path) if path:
            return {"metadev_path": path}
        case "foreground", None:
            return {"foreground": True}
        case "allow_other", None:
            return {"allow_other": True}
        case "noallow_other", None:
            return {"allow_other": False}
        case "nofail", None:
            return {"nofail": True}
        case "norecovery", None:
            return {"norecovery": True}
        case "local_lock", None:
            return {"local_lock": True}
        case "archive_group", str(text) if text:
            return {"archive_group": _group(text)}
        case "user_archive", None:
            return {"user_archive": True}
        case "wait", None:
            return {"wait": float("inf")}
        case "wait", str(text):
            return {"wait": float(NumberOption("wait", 1, WAIT_SECONDS_MAX, 1).parse(text))}
        case "log", str(path) if path:
            return {"log": path}
        case "key_file", str(path) if path:
            return {"key_file": path}
        case "fence", "agent" | "local":
            return {"local_fencing": value == "local"}
        case "fence", str(text):
            raise OptionError(f"invalid fence value {_quoted(text)}: expected local or agent")
        case "on_fence", "rejoin" | "stay":
            return {"rejoins": value == "rejoin"}
        case "on_fence", str(text):
            raise OptionError(f"invalid on_fence value {_quoted(text)}: expected rejoin or stay")
        case "lost_lock_signal", str(text) if text:
            return {"lost_lock_signal": _signal(text)}
    return None


def _signal(text: str) -> signal.Signals:
    """Parse a signal name or number in the syntax of kill(1).  Raises OptionError."""
    for each in signal.Signals:
        if text.upper() in (each.name, each.name.removeprefix("SIG"), str(each.value)):
            return each
    raise OptionError(f"invalid lost_lock_signal value {_quoted(text)}: expected {_NEEDED['lost_lock_signal']}")


def _group(text: str) -> int:
    """Return the group ID for a group name or number.  Raises OptionError."""
    if _NUMBER.fullmatch(text):
        return NumberOption("archive_group", 0, 2**32 - 2, 0).parse(text)
    try:
        return grp.getgrnam(text).gr_gid
    except (KeyError, ValueError):
        raise OptionError(f"invalid archive_group value {_quoted(text)}: this host has no such group") from None


def _unknown(item: str) -> OptionError:
    name, equals, _ = item.partition("=")
    start = f"Unknown or malformed option {_quoted(item)}"
    if name in _HINTS:
        return OptionError(f"{start}: {_HINTS[name]}")
    if name in NUMBERS:
        return OptionError(f"{start}: {name}= needs {NUMBERS[name].allowed}")
    if name in (*_NEEDED, *_SECURITY):
        return OptionError(f"{start}: {name}= needs {_NEEDED.get(name, 'a context')}")
    if equals and (name in _FLAGS or _own_option(name, None)):
        return OptionError(f"{start}: {name} takes no value")
    import difflib

    names = sorted({*NUMBERS, *_OTHER_NAMES})
    if close := difflib.get_close_matches(name, [*names, *_FLAGS], n=1):
        return OptionError(f"{start}: did you mean {close[0]}?")
    return OptionError(f"{start}: valid options are {', '.join(names)}, and the generic options of mount(8)")


def _quoted(text: str) -> str:
    """Quote user input for a one-line message, escaping unprintable characters."""
    shown = text if len(text) <= 200 else text[:200] + "..."
    return '"' + "".join(c if c.isprintable() else f"\\x{ord(c):02x}" for c in shown) + '"'
