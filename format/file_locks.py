"""Messages about flock(2) and fcntl(2) locks, carried in the payload of FILE_LOCKS (spec 07 §8.1)."""

from collections.abc import Iterable
from enum import IntEnum
from typing import NamedTuple

from construct import Int8ul, Int32ul, Int64ul, Padding

from scoutfs.format.block import FormatError
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.net import MAX_DATA_LEN

OFFSET_MAX = (1 << 63) - 1
"""The `end` of a lock that extends to EOF and beyond."""

SHARED, EXCLUSIVE, UNLOCKED = range(3)
"""Lock modes, with the same values as F_RDLCK, F_WRLCK and F_UNLCK."""

TOKEN_OWNER, TURNSTILE_OWNER = 2**64 - 1, 2**64 - 2
"""`Owner.id` of the locks that a node itself takes on a directory (spec 07 §8.5)."""


class Op(IntEnum):
    """The operation that a file lock message requests or reports."""

    TRY = 0
    WAIT = 1
    TEST = 2
    CANCEL = 3
    ANSWER = 4
    DELEGATE = 5
    RECALL = 6
    HELD = 7
    WAITING = 8
    RETURN = 9
    REPORTED = 10
    PING = 11
    PONG = 12
    LIST = 13
    HOST = 14
    LISTED_HELD = 15
    LISTED_WAITING = 16
    LISTED = 17


class Result(IntEnum):
    """The result of a file lock request, named after the corresponding errno."""

    OK = 0
    EAGAIN = 1
    EINTR = 2
    EDEADLK = 3
    ENOLCK = 4


class Owner(NamedTuple):
    """The owner of a file lock: a process or open file on node `rid`, identified by a number that the node assigns.

    Owners of flock(2) locks are distinct from owners of fcntl(2) locks.
    """

    rid: int
    id: int = 0
    is_flock: bool = False

    @property
    def is_program(self) -> bool:
        """False for the node itself."""
        return not (self.is_flock and self.id in (TOKEN_OWNER, TURNSTILE_OWNER))


class Lock(NamedTuple):
    """A lock on bytes `start` to `end` (inclusive) of a file.  `pid` and `uid` identify the requesting process.

    is_ofd: True if the lock was requested with F_OFD_SETLKW; known only for blocking requests
    """

    ino: int
    owner: Owner
    mode: int = UNLOCKED
    start: int = 0
    end: int = OFFSET_MAX
    pid: int = 0
    uid: int = 0
    is_ofd: bool = False


class FileLockMessage(NamedTuple):
    """A file lock message from a node or from the server.  A response has the same `id` as its request."""

    op: Op
    lock: Lock
    id: int = 0
    result: Result = Result.OK


NetFileLock = FixedStruct(
    "op" / Int8ul,
    "result" / Int8ul,
    "mode" / Int8ul,
    "is_flock" / Int8ul,
    "is_ofd" / Int8ul,
    "pad" / Padding(3),
    "id" / Int64ul,
    "ino" / Int64ul,
    "rid" / Int64ul,
    "owner" / Int64ul,
    "start" / Int64ul,
    "end" / Int64ul,
    "pid" / Int32ul,
    "uid" / Int32ul,
)
"""One encoded file lock message (64 bytes)."""

MESSAGES_MAX = MAX_DATA_LEN // NetFileLock.sizeof()
"""Maximum number of messages in a payload: 17."""


def build_messages(messages: Iterable[FileLockMessage]) -> bytes:
    """Encode messages as a FILE_LOCKS payload."""
    encoded = []
    for op, lock, id, result in messages:
        fields = lock._asdict() | lock.owner._asdict()
        fields |= {"op": op, "result": result, "id": id, "owner": lock.owner.id}
        encoded.append(NetFileLock.build(fields))
    return b"".join(encoded)


def parse_messages(payload: bytes) -> list[FileLockMessage]:
    """Decode the messages in a FILE_LOCKS payload.  Raises FormatError."""
    size = NetFileLock.sizeof()
    messages = []
    if len(payload) % size:
        raise FormatError(f"FILE_LOCKS: payload of {len(payload)} bytes, expected a multiple of {size}")
    for at in range(0, len(payload), size):
        raw = NetFileLock.parse(payload[at : at + size])
        has_range = raw.op == Op.HOST or raw.start <= raw.end <= OFFSET_MAX
        if raw.op > Op.LISTED or raw.result > Result.ENOLCK or raw.mode > UNLOCKED or not has_range:
            raise FormatError(f"FILE_LOCKS: invalid message {payload[at : at + size].hex()}")
        owner = Owner(raw.rid, raw.owner, bool(raw.is_flock))
        lock = Lock(raw.ino, owner, raw.mode, raw.start, raw.end, raw.pid, raw.uid, bool(raw.is_ofd))
        messages.append(FileLockMessage(Op(raw.op), lock, raw.id, Result(raw.result)))
    return messages
