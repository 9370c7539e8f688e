"""Messages about flock(2) and fcntl(2) locks, carried in the payload of FILE_LOCKS (spec 07 §8.1)."""

import struct
from collections.abc import Iterable
from enum import IntEnum
from typing import NamedTuple

from scoutfs.format.block import FormatError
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

    @property
    def is_unlock(self) -> bool:
        """True for a request that releases a range."""
        return self.lock.mode == UNLOCKED and self.op in (Op.TRY, Op.WAIT)


_MESSAGE = struct.Struct("<3B2?3x6Q2I")

MESSAGES_MAX = MAX_DATA_LEN // _MESSAGE.size
"""Maximum number of messages in a payload: 17."""


def build_messages(messages: Iterable[FileLockMessage]) -> bytes:
    """Encode messages as a FILE_LOCKS payload."""
    return b"".join(
        _MESSAGE.pack(op, result, mode, is_flock, is_ofd, id, ino, rid, owner, start, end, pid, uid)
        for op, (ino, (rid, owner, is_flock), mode, start, end, pid, uid, is_ofd), id, result in messages
    )


def parse_messages(payload: bytes) -> list[FileLockMessage]:
    """Decode the messages in a FILE_LOCKS payload.  Raises FormatError."""
    if len(payload) % _MESSAGE.size:
        raise FormatError(f"FILE_LOCKS: payload of {len(payload)} bytes, expected a multiple of {_MESSAGE.size}")
    messages = []
    for fields in _MESSAGE.iter_unpack(payload):
        op, result, mode, is_flock, is_ofd, id, ino, rid, owner, start, end, pid, uid = fields
        has_range = op == Op.HOST or start <= end <= OFFSET_MAX
        if op > Op.LISTED or result > Result.ENOLCK or mode > UNLOCKED or not has_range:
            raise FormatError(f"FILE_LOCKS: invalid message {_MESSAGE.pack(*fields).hex()}")
        lock = Lock(ino, Owner(rid, owner, is_flock), mode, start, end, pid, uid, is_ofd)
        messages.append(FileLockMessage(Op(op), lock, id, Result(result)))
    return messages
