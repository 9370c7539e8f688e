"""TCP messages: header, greeting, commands and error codes (spec 03 §1, §3.1)."""

import errno
import struct as _struct
from dataclasses import dataclass
from enum import IntEnum, IntFlag
from typing import NamedTuple

from construct import Bytes, Int8ul, Int16ul, Int64ul, Padding, Struct

from scoutfs.format.block import FormatError, build
from scoutfs.format.fixed import FixedStruct

HEADER_SIZE = 32
MAX_DATA_LEN = 1100
PARCEL_MAX = 16_384
"""Maximum bytes of a parcel, which a response to LOCK may have in addition to `MAX_DATA_LEN` (spec 07 §14)."""
RESPONSE = 0x01
"""The header flag that marks a response.  No other flags are defined."""


class Command(IntEnum):
    """Values of the `cmd` field in a message header (spec 03 §1.2)."""

    GREETING = 0
    ALLOC_INODES = 1
    GET_LOG_TREES = 2
    COMMIT_LOG_TREES = 3
    SYNC_LOG_TREES = 4
    GET_ROOTS = 5
    GET_LAST_SEQ = 6
    LOCK = 7
    LOCK_RECOVER = 8
    SRCH_GET_COMPACT = 9
    SRCH_COMMIT_COMPACT = 10
    GET_LOG_MERGE = 11
    COMMIT_LOG_MERGE = 12
    OPEN_INO_MAP = 13
    GET_VOLOPT = 14
    SET_VOLOPT = 15
    CLEAR_VOLOPT = 16
    RESIZE_DEVICES = 17
    STATFS = 18
    FAREWELL = 19
    RENEW = 128
    PROVE_DEAD = 132
    GET_HEALTH = 133
    PROGRESS = 136
    MEMBERS = 137
    FILE_LOCKS = 140
    GROWTH = 144
    GET_FAULTS = 152
    LEND = 156
    # 160 and 161 are reserved
    SYNCED = 164
    COMMIT_LOGS = 165
    USES = 168
    POST_NAMED_RECALLS = 176
    TAKE_NAMED_RECALLS = 177
    NOTICE = 180
    WANT_SPACE = 184
    GRANT_SPACE = 185
    SERVE_SPACE = 186
    POLL_LOAD = 200
    GET_LOAD = 201
    REPORT_LOAD = 202


_COMMANDS = {int(command): command for command in Command}


class NetError(IntEnum):
    """Values of the `error` field in a message header (spec 03 §1.3).  Any other errno is sent as EINVAL."""

    NONE = 0
    ENOENT = 1
    ENOMEM = 2
    EIO = 3
    ENOSPC = 4
    EINVAL = 5
    ENOLINK = 6

    @classmethod
    def from_errno(cls, number: int) -> NetError:
        """Return the wire code for a positive errno, `NONE` for 0."""
        if number == 0:
            return cls.NONE
        return cls.__members__.get(errno.errorcode.get(number, ""), cls.EINVAL)

    @property
    def errno(self) -> int:
        """The corresponding positive errno, or 0 for `NONE`."""
        return 0 if self is NetError.NONE else int(getattr(errno, self.name))


_ERRORS = tuple(NetError)


class GreetingFlag(IntFlag):
    """Flags of a greeting.  The high bits announce protocol extensions."""

    NONE = 0
    FAREWELL = 1
    QUORUM = 2
    LOAD = 1 << 36
    COMMIT_LOGS = 1 << 40
    PARCELS = 1 << 41
    GRANT_ROOTS = 1 << 42
    SPACE = 1 << 44
    NOTICES = 1 << 46
    VOLUME_KEY = 1 << 45
    NAMED_RECALLS = 1 << 47
    USES = 1 << 48
    SYNCED = 1 << 49
    OPEN_VERSIONS = 1 << 50
    COMMITS = 1 << 51
    RECALLS = 1 << 52
    TRIM = 1 << 53
    FAULTS = 1 << 54
    LOCK_ANSWERS = 1 << 56
    GROWTH = 1 << 57
    FILE_LOCKS = 1 << 58
    MEMBERS = 1 << 59
    PROGRESS = 1 << 60
    HAND_OVER = 1 << 61
    PROOFS = 1 << 62
    LEASES = 1 << 63


EXTENSIONS = (
    GreetingFlag.PROOFS
    | GreetingFlag.VOLUME_KEY
    | GreetingFlag.LEASES
    | GreetingFlag.PROGRESS
    | GreetingFlag.HAND_OVER
    | GreetingFlag.MEMBERS
    | GreetingFlag.FILE_LOCKS
    | GreetingFlag.LOCK_ANSWERS
    | GreetingFlag.GROWTH
    | GreetingFlag.FAULTS
    | GreetingFlag.TRIM
    | GreetingFlag.RECALLS
    | GreetingFlag.NAMED_RECALLS
    | GreetingFlag.COMMITS
    | GreetingFlag.COMMIT_LOGS
    | GreetingFlag.OPEN_VERSIONS
    | GreetingFlag.SYNCED
    | GreetingFlag.USES
    | GreetingFlag.NOTICES
    | GreetingFlag.SPACE
    | GreetingFlag.LOAD
    | GreetingFlag.GRANT_ROOTS
    | GreetingFlag.PARCELS
)
"""The extensions that a client offers in its greeting.  The server replies with the subset it supports (spec 07 §3)."""

TOO_OLD = "runs a version of ScoutFS before 0.4.0, which is not supported: upgrade that host to 0.4.0 or later first"
"""Predicate of a message about a node for which `is_too_old` is true."""


def is_too_old(flags: GreetingFlag) -> bool:
    """Return True if these flags come from a release before 0.4.0.  The kernel module announces no extension at all."""
    return bool(flags & EXTENSIONS) and GreetingFlag.NAMED_RECALLS not in flags


NetHeader = FixedStruct(
    "seq" / Int64ul,
    "recv_seq" / Int64ul,
    "id" / Int64ul,
    "data_len" / Int16ul,
    "cmd" / Int8ul,
    "flags" / Int8ul,
    "error" / Int8ul,
    "pad" / Padding(3),
)
"""Header of every message, 32 bytes (spec 03 §1.1)."""

_HEADER = _struct.Struct("<QQQHBBB3x")
"""Equivalent of `NetHeader` that is several times faster."""

NetGreeting = Struct(
    "fsid" / Int64ul,
    "fmt_vers" / Int64ul,
    "server_term" / Int64ul,
    "rid" / Int64ul,
    "flags" / Int64ul,
)
"""Payload of a greeting and of its response (spec 03 §3.1)."""

NetStatfs = FixedStruct(
    "uuid" / Bytes(16),
    "free_meta_blocks" / Int64ul,
    "total_meta_blocks" / Int64ul,
    "free_data_blocks" / Int64ul,
    "total_data_blocks" / Int64ul,
    "inode_count" / Int64ul,
)
"""Payload of a STATFS response; metadata in 64 KiB blocks, data in 4 KiB blocks (spec 03 §5.4)."""


def payload_max(command: int, is_response: bool) -> int:
    """Return the maximum size of a message's payload in bytes."""
    return MAX_DATA_LEN + PARCEL_MAX if is_response and command == Command.LOCK else MAX_DATA_LEN


class NetHeaderError(FormatError):
    """A message header is invalid, so the connection must be closed (spec 03 §1.4)."""


class Header(NamedTuple):
    """A decoded and validated message header.  On the wire, it is followed by `data_len` bytes of payload."""

    seq: int
    recv_seq: int
    id: int
    data_len: int
    command: Command
    response: bool = False
    error: NetError = NetError.NONE

    def build(self) -> bytes:
        """Encode the header as 32 bytes.  Raises FormatError if a field is out of range."""
        flags = RESPONSE if self.response else 0
        try:
            return _HEADER.pack(self.seq, self.recv_seq, self.id, self.data_len, self.command, flags, self.error)
        except _struct.error as error:
            raise FormatError(f"header: {error}") from error

    @classmethod
    def parse(cls, data: bytes | bytearray | memoryview) -> Header:
        """Decode a 32-byte header.  Raises NetHeaderError if it is invalid (spec 03 §1.4, items 1 to 4)."""
        if len(data) != HEADER_SIZE:
            raise NetHeaderError(f"header of {len(data)} bytes, expected {HEADER_SIZE}")
        seq, recv_seq, id, data_len, cmd, flags, error = _HEADER.unpack(data)
        if seq == 0 or id == 0:
            raise NetHeaderError(f"header with seq {seq} and id {id}: neither may be 0")
        if cmd not in _COMMANDS:
            raise NetHeaderError(f"unknown command {cmd}")
        if flags & ~RESPONSE:
            raise NetHeaderError(f"unknown flags {flags:#x}")
        if error >= len(_ERRORS):
            raise NetHeaderError(f"unknown error {error}")
        response = bool(flags & RESPONSE)
        if data_len > (most := payload_max(cmd, response)):
            raise NetHeaderError(f"payload of {data_len} bytes, at most {most} are allowed")
        if error and not response:
            raise NetHeaderError(f"request with error {error}")
        return cls(seq, recv_seq, id, data_len, _COMMANDS[cmd], response, _ERRORS[error])


@dataclass(frozen=True, slots=True)
class Greeting:
    """Decoded greeting or greeting response."""

    fsid: int
    fmt_vers: int
    server_term: int
    rid: int
    flags: GreetingFlag = GreetingFlag.NONE

    def build(self) -> bytes:
        """Encode the greeting as 40 bytes.  Raises FormatError if a field is out of range."""
        fields = {
            "fsid": self.fsid,
            "fmt_vers": self.fmt_vers,
            "server_term": self.server_term,
            "rid": self.rid,
            "flags": self.flags,
        }
        return build(NetGreeting, fields, "greeting")

    @classmethod
    def parse(cls, data: bytes | bytearray | memoryview) -> Greeting:
        """Decode a 40-byte greeting, ignoring unknown flags.  Raises FormatError if the length is wrong."""
        if len(data) != NetGreeting.sizeof():
            raise FormatError(f"greeting of {len(data)} bytes, expected {NetGreeting.sizeof()}")
        raw = NetGreeting.parse(bytes(data))
        flags = GreetingFlag(raw.flags & (GreetingFlag.FAREWELL | GreetingFlag.QUORUM | EXTENSIONS))
        return cls(raw.fsid, raw.fmt_vers, raw.server_term, raw.rid, flags)
