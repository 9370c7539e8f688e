"""Parsing and formatting of mount options (spec 02 §1).

The option string from mount(8) mixes three kinds of options, which this module separates: ScoutFS options, generic
options for the kernel, and options that are only recorded in user space.  Parsing is strict, and accesses no devices or
paths.  Options are displayed in the same order as by the kernel module.

Each ScoutFS option is one row of `OPTIONS`.  The class of the row parses the option, prints it, explains errors and
checks a remount.  An option that is not a number also has a typed field in `MountOptions`, which gives its default.
"""

import errno
import grp
import os
import re
import signal
from collections.abc import Callable, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, field, replace
from enum import IntFlag
from typing import Any
lazy import difflib

from scoutfs.errors import BadValue, ScoutfsError
from scoutfs.host.amounts import parse_count, parse_milliseconds, parse_number, parse_size
from scoutfs.quorum.timeouts import HEARTBEAT_TIMEOUT_DEFAULT_MS


class OptionError(ScoutfsError):
    """The error for a rejected mount option.  The message names the option, its value and the allowed values."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EINVAL)


@dataclass(frozen=True)
class OptionDefinition:
    """The definition of a ScoutFS option.  Unless a subclass says otherwise, its form is `name=TEXT`.

    attribute: the field of `MountOptions` that holds the value, if it is not called `name`
    needs: a description of the allowed values, for error messages
    shown: the option appears in the option string
    fixed: a remount with another value is refused
    currently: how that refusal words the current value
    once: giving the option twice is an error; otherwise the last value wins
    strict: a malformed item is an error even for a sloppy mount
    """

    name: str
    _: KW_ONLY
    attribute: str = ""
    needs: str = ""
    shown: bool = True
    fixed: bool = True
    currently: str = "{}"
    once: bool = False
    strict: bool = False

    @property
    def names(self) -> tuple[str, ...]:
        """The names under which the option can be given."""
        return (self.name,)

    @property
    def allowed(self) -> str:
        """A description of the allowed values; empty if the option needs no value."""
        return self.needs

    def value_in(self, options: MountOptions) -> Any:
        """Return the value of this option in `options`."""
        return getattr(options, self.attribute or self.name)

    def parse_item(self, name: str, text: str | None) -> Any:
        """Return the value of `name=text`, or of `name` alone if `text` is None.

        Return None if the item is malformed, which a sloppy mount ignores.  Raises OptionError for an invalid value.
        """
        return self.parse(text) if text else None

    def parse(self, text: str) -> Any:
        """Convert the text after `=` to a value.  Raises OptionError."""
        return text

    def format(self, value: Any) -> str:
        """Convert a value to the text after `=`."""
        return str(value)

    def format_item(self, value: Any) -> str | None:
        """Return the item for the option string, or None if this value is left out."""
        return None if value is None else _item(self.name, self.format(value))

    def change(self, wanted: Any, present: Any) -> tuple[str, str] | None:
        """Describe the requested and the current value if a remount would change the option; else return None."""
        if wanted in (None, present):
            return None
        current = "not set" if present is None else self.currently.format(self.format(present))
        return f"{self.name}={self.format(wanted)}", current

    def _invalid(self, text: str, reason: str = "") -> OptionError:
        reason = f"; {reason}" if reason and _quoted(text) == f'"{text}"' else ""
        return OptionError(f"invalid {self.name} value {_quoted(text)}: expected {self.allowed}{reason}")


@dataclass(frozen=True)
class NumberOption(OptionDefinition):
    """A number from `low` to `high`, inclusive.

    writable: the option can be changed at run time through `.scoutfs/mount_options/`
    read: the parser of the text, which raises BadValue
    """

    low: int
    high: int
    default: int
    writable: bool = True
    read: Callable[[str], int] = parse_number

    def value_in(self, options: MountOptions) -> int:
        return options.numbers[self.name]

    def parse_item(self, name: str, text: str | None) -> int | None:
        return None if text is None else self.parse(text)

    def parse(self, text: str) -> int:
        """Parse a value and check its range.  Raises OptionError."""
        try:
            value = self.read(text)
        except BadValue as error:
            raise self._invalid(text, str(error)) from error
        if not self.low <= value <= self.high:
            raise self._invalid(text)
        return value

    @property
    def allowed(self) -> str:
        return f"{self.low} or {self.high}" if self.high - self.low == 1 else f"a number from {self.low} to {self.high}"


class _Slot(NumberOption):
    """The number of a quorum slot, `auto` or `none`."""

    def parse(self, text: str) -> int:
        return NOT_A_MEMBER if text in ("auto", "none") else super().parse(text)

    def format_item(self, value: int) -> str | None:
        return None if value == NOT_A_MEMBER else super().format_item(value)


class _Switch(OptionDefinition):
    """An option without a value, which is off unless it is given."""

    def parse_item(self, name: str, text: str | None) -> bool | None:
        return name == self.name if text is None else None

    def format_item(self, value: bool) -> str | None:
        return self.name if value else None

    def change(self, wanted: bool, present: bool) -> tuple[str, str] | None:
        return None if present else (self.name, "not set")


class _Negatable(_Switch):
    """A switch that the prefix `no` turns off."""

    @property
    def names(self) -> tuple[str, ...]:
        return self.name, f"no{self.name}"

    def format_item(self, value: bool | None) -> str:
        return self.name if value else f"no{self.name}"

    def change(self, wanted: bool | None, present: bool) -> tuple[str, str] | None:
        return None if bool(wanted) == present else (self.format_item(wanted), self.format_item(present))


class _UsuallyOn(_Negatable):
    """A switch that the option string shows only if it is off."""

    def format_item(self, value: bool | None) -> str:
        return "" if value else super().format_item(value)


@dataclass(frozen=True)
class _Choice(OptionDefinition):
    """One of two words.  The value is True for the `usual` one, which the option string leaves out."""

    usual: str
    other: str

    @property
    def allowed(self) -> str:
        return f"{self.usual} or {self.other}"

    def parse_item(self, name: str, text: str | None) -> bool | None:
        if text is None:
            return None
        if text not in (self.usual, self.other):
            raise self._invalid(text)
        return text == self.usual

    def format(self, value: bool) -> str:
        return self.usual if value else self.other

    def format_item(self, value: bool) -> str | None:
        return None if value else super().format_item(value)


class _TimeLimit(OptionDefinition):
    """A duration in seconds, or no limit if the option has no value."""

    def parse_item(self, name: str, text: str | None) -> float:
        return float("inf" if text is None else NumberOption(name, 1, WAIT_SECONDS_MAX, 1, read=_seconds).parse(text))


class _Signal(OptionDefinition):
    """The name or number of a signal, in the syntax of kill(1)."""

    def parse(self, text: str) -> signal.Signals:
        for each in signal.Signals:
            if text.upper() in (each.name, self.format(each), str(each.value)):
                return each
        raise self._invalid(text)

    def format(self, value: signal.Signals) -> str:
        return value.name.removeprefix("SIG")

    def change(self, wanted: signal.Signals | None, present: signal.Signals | None) -> tuple[str, str] | None:
        return None if wanted in (None, present) else (self.name, "not set" if present is None else present.name)


class _Group(OptionDefinition):
    """The name or number of a group.  The value is the group ID."""

    def parse(self, text: str) -> int:
        if re.fullmatch(r"\+?(0[xX][0-9a-fA-F]+|[0-9]+)", text):
            return NumberOption(self.name, 0, 2**32 - 2, 0).parse(text)
        try:
            return grp.getgrnam(text).gr_gid
        except KeyError, ValueError:
            raise OptionError(f"invalid {self.name} value {_quoted(text)}: this host has no such group") from None


class _MetadataDevice(OptionDefinition):
    """The path of the metadata device.  A remount may call the same device by another name."""

    def change(self, wanted: str | None, present: str | None) -> tuple[str, str] | None:
        if wanted is None or (present is not None and os.path.realpath(wanted) == os.path.realpath(present)):
            return None
        return f"{self.name}={wanted}", present or "a volume on one device"


def _milliseconds(text: str) -> int:
    return parse_milliseconds(text, "ms")


def _seconds(text: str) -> int:
    return -(-parse_milliseconds(text, "s") // 1000)  # rounded up


def _mebibytes(text: str) -> int:
    return -(-parse_size(text, 1 << 20) >> 20)  # rounded up, because 0 selects the default


MAX_INT = 2**31 - 1

NOT_A_MEMBER = -1
"""The value of `quorum_slot_nr` for a node that is not a quorum member."""

WAIT_SECONDS_MAX = 31 * 24 * 3600

OPTIONS: tuple[OptionDefinition, ...] = (
    NumberOption("data_prealloc_blocks", 1, 2**52 - 1, 2048),
    NumberOption("data_prealloc_contig_only", 0, 1, 1),
    NumberOption("evict_timeout_ms", 5000, 3_600_000, 30_000, shown=False, read=_milliseconds),
    NumberOption("ino_alloc_per_lock", 1, 1024, 1024, read=parse_count),
    NumberOption("lock_idle_count", 32, 100_000, 10_000, shown=False, read=parse_count),
    NumberOption("log_merge_wait_timeout_ms", 100, 60_000, 500, shown=False, read=_milliseconds),
    # Each cached leaf is a memory mapping, and by default Linux allows a process only 65,530 separate ones.
    NumberOption("metadata_cache_mb", 0, 4096, 0, shown=False, read=_mebibytes),
    NumberOption("orphan_scan_delay_ms", 100, 60_000, 10_000, once=True, read=_milliseconds),
    NumberOption(
        "quorum_heartbeat_timeout_ms", 2000, 60_000, HEARTBEAT_TIMEOUT_DEFAULT_MS, shown=False, read=_milliseconds
    ),
    _Slot("quorum_slot_nr", 0, 14, NOT_A_MEMBER, writable=False, fixed=False, once=True),
    # The kernel module accepts 3001 and up, but its connections do not work with less than 4000.
    NumberOption("tcp_keepalive_timeout_ms", 4000, MAX_INT, 24_000, writable=False, read=_milliseconds),
    _Negatable("acl"),
    _Negatable("allow_other", shown=False),
    _Switch("local_lock"),
    _Switch("user_archive"),
    _UsuallyOn("recall", fixed=False),
    _Group("archive_group", needs="the name or number of a group", currently="another group"),
    _Choice("on_fence", "rejoin", "stay", attribute="rejoins"),
    _Signal("lost_lock_signal", needs="the name of a signal, such as TERM"),
    _Choice("fence", "local", "agent", attribute="local_fencing", currently="fence={}"),
    _MetadataDevice("metadev_path", needs="the path of the metadata device"),
    # Strict, because the node must not run without its intended key.
    OptionDefinition(
        "key_file", needs="the path of a file created by 'scoutfs key new FILE'", fixed=False, strict=True
    ),
    # A remount checks this one together with `ro`.
    _Switch("norecovery", fixed=False),
    # These say how to start a mount, so a remount ignores them.
    _Switch("foreground", shown=False, fixed=False),
    _Switch("nofail", shown=False, fixed=False),
    _TimeLimit("wait", shown=False, fixed=False),
    OptionDefinition("log", needs="the path of a file", shown=False, fixed=False),
)
"""All ScoutFS options."""

_BY_NAME: Mapping[str, OptionDefinition] = frozendict({name: option for option in OPTIONS for name in option.names})

NUMBERS: Mapping[str, NumberOption] = frozendict(
    {option.name: option for option in OPTIONS if isinstance(option, NumberOption)}
)
"""The numeric options by name.  The kernel module has all except `evict_timeout_ms` and `metadata_cache_mb`."""

COMPACT_DELAY = NumberOption("compact_delay_ms", 1000, 60_000, 10_000, read=_milliseconds)
"""Definition of the control file `srch/compact_delay_ms`, which is not a mount option but is parsed like one."""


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
    SILENT = 1 << 15
    RELATIME = 1 << 21
    LAZYTIME = 1 << 25


_ALWAYS = MountFlag.RELATIME
"""Flags set on every mount.  NOATIME overrides this one, and a remount with neither would keep `noatime`."""

# option -> (flags it sets, flags it clears)
_FLAGS: Mapping[str, tuple[MountFlag, MountFlag]] = frozendict(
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
        "noatime": (MountFlag.NOATIME, MountFlag.NONE),
        # Without a flag, Linux shows `relatime`, which is the most that a node can do.
        **dict.fromkeys(("atime", "relatime", "strictatime"), (MountFlag.NONE, MountFlag.NOATIME)),
        "lazytime": (MountFlag.LAZYTIME, MountFlag.NONE),
        "nolazytime": (MountFlag.NONE, MountFlag.LAZYTIME),
        "silent": (MountFlag.SILENT, MountFlag.NONE),
        "loud": (MountFlag.NONE, MountFlag.SILENT),
        "remount": (MountFlag.REMOUNT, MountFlag.NONE),
        "defaults": (MountFlag.NONE, MountFlag.NONE),
        # the kernel has no mandatory locks any more, and FUSE refuses the flag
        "nomand": (MountFlag.NONE, MountFlag.NONE),
        "noiversion": (MountFlag.NONE, MountFlag.NONE),
        # These have no effect, but are accepted because an fstab entry may contain any of them.
        **dict.fromkeys(
            ("diratime", "nodiratime", "norelatime", "nostrictatime"),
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

_HINTS: Mapping[str, str] = frozendict(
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
    wait: seconds that the mount command waits for the filesystem to become usable (None: not set; infinity: no limit)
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
    recall: calls that need offline data wait for it, instead of failing
    flags: generic flags for mount(2)
    security: SELinux options to pass to the kernel
    recorded: options that are only recorded in utab
    """

    numbers: Mapping[str, int] = field(
        default_factory=lambda: frozendict({name: option.default for name, option in NUMBERS.items()})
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
    recall: bool = True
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

    @property
    def noatime(self) -> bool:
        """True if reads leave no trace."""
        return bool(self.flags & MountFlag.NOATIME)

    def with_slot(self, slot: int) -> MountOptions:
        """Return a copy with the quorum slot set to `slot`, for example once `quorum_slot_nr=auto` is resolved."""
        return replace(self, numbers=frozendict({**self.numbers, "quorum_slot_nr": slot}))


def parse_options(text: str, *, sloppy: bool = False) -> MountOptions:
    """Parse the comma-separated argument of `-o`.  Raises OptionError for the first invalid option.

    A comma inside double quotes is not a separator.  Empty items are ignored, and so are unknown options if `sloppy`.
    """
    given: set[str] = set()
    values: dict[str, Any] = {}
    flags = _ALWAYS
    security: list[str] = []
    recorded: list[str] = []
    items = list(split_options(text))
    is_remount = "remount" in items
    for item in items:
        name, equals, value = item.partition("=")
        if option := _BY_NAME.get(name):
            # On a remount, mount(8) appends the new options to the current ones, so duplicates are normal.
            if option.once and equals and name in given and not is_remount:
                raise OptionError(f"option {name} is given twice, the second time as {_quoted(value)}: give it once")
            if isinstance(option, _Slot) and equals:
                values["finds_slot"] = value == "auto"
                if is_remount and value == str(NOT_A_MEMBER):
                    value = "none"
            parsed = option.parse_item(name, value if equals else None)
            if parsed is not None:
                values[option.attribute or option.name] = parsed
            elif option.strict or not sloppy:
                raise _unknown(item)
        elif not equals and item in _FLAGS:
            sets, clears = _FLAGS[item]
            flags = flags & ~clears | sets
        elif item in _IGNORED:
            pass
        elif item in _RECORDED or item.startswith(_RECORDED_WITH_VALUE):
            recorded.append(item)
        elif equals and value and name in _SECURITY:
            security.append(_item(name, value))
        elif not (sloppy or (is_remount and name in _SHOWN_BY_KERNEL)):
            raise _unknown(item)
        given.add(name)
    numbers = frozendict({name: values.pop(name, option.default) for name, option in NUMBERS.items()})
    return MountOptions(numbers=numbers, flags=flags, security=tuple(security), recorded=tuple(recorded), **values)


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


def option_string(options: MountOptions) -> str:
    """Format the options as a comma-separated string, in the order that the kernel module uses (spec 02 §1.1)."""
    items = (option.format_item(option.value_in(options)) for option in OPTIONS if option.shown)
    return ",".join(sorted(item for item in items if item))


def _item(name: str, text: str) -> str:
    return f'{name}="{text}"' if "," in text else f"{name}={text}"


def _unknown(item: str) -> OptionError:
    name, equals, _ = item.partition("=")
    start = f"Unknown or malformed option {_quoted(item)}"
    if name in _HINTS:
        return OptionError(f"{start}: {_HINTS[name]}")
    option = _BY_NAME.get(name)
    if option is not None and option.allowed:
        return OptionError(f"{start}: {name}= needs {option.allowed}")
    if name in _SECURITY:
        return OptionError(f"{start}: {name}= needs a context")
    if equals and (name in _FLAGS or option is not None):
        return OptionError(f"{start}: {name} takes no value")
    names = sorted(_BY_NAME)
    if close := difflib.get_close_matches(name, [*names, *_FLAGS], n=1):
        return OptionError(f"{start}: did you mean {close[0]}?")
    return OptionError(f"{start}: valid options are {', '.join(names)}, and the generic options of mount(8)")


def _quoted(text: str) -> str:
    """Quote user input for a one-line message, escaping unprintable characters."""
    shown = text if len(text) <= 200 else text[:200] + "..."
    return '"' + "".join(c if c.isprintable() else f"\\x{ord(c):02x}" for c in shown) + '"'
