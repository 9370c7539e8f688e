"""Payloads of TCP messages after the greeting (spec 03 §4, §5).

Payloads that are also stored on disk are declared with the disk structures: `LogTrees`, `SrchCompact`,
`LogMergeRequest`, `LogMergeComplete`, `VolumeOptions`, `KeyStruct`.  The greeting and `NetStatfs` are in
`scoutfs.format.net`.
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import Any, NamedTuple

from construct import Array, Bytes, Container, Int8ul, Int16ul, Int64ul, Padding

from scoutfs.format.block import FormatError, build
from scoutfs.format.btree import BtreeRoot
from scoutfs.format.checksum import Buffer
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.keys import KeyStruct
from scoutfs.format.logs import LogTrees
from scoutfs.format.net import MAX_DATA_LEN, Command

NetCount = FixedStruct("count" / Int64ul)
"""Payload of ALLOC_INODES: the number of inodes requested (8 bytes)."""

NetRid = FixedStruct("rid" / Int64ul)
"""Payload of PROVE_DEAD: the rid of the node in question (8 bytes)."""

HEALTH_ABSENT_MAX = 32
NetHealth = FixedStruct("lacks_fencing" / Int64ul, "absent" / Array(HEALTH_ABSENT_MAX, Int64ul))
"""Response to GET_HEALTH (264 bytes).

lacks_fencing: 1 if the server cannot fence other hosts
absent: the rids of absent nodes, padded with zeros
"""

NetSeq = FixedStruct("seq" / Int64ul)
"""Response to GET_LAST_SEQ (8 bytes)."""

NetLease = FixedStruct("milliseconds" / Int64ul)
"""Response to RENEW (8 bytes): the duration of the lease, measured from when the request was sent."""
NetStall = FixedStruct("milliseconds" / Int64ul, "pad" / Padding(1092))
"""Response to PROGRESS (1100 bytes): how long the node's I/O has been failing or hanging."""

NetInodeAlloc = FixedStruct("ino" / Int64ul, "nr" / Int64ul)
"""Response to ALLOC_INODES (16 bytes): a range of inode numbers.  `nr` is 0 if none are left."""

NetRoots = FixedStruct("fs_root" / BtreeRoot, "logs_root" / BtreeRoot, "srch_root" / BtreeRoot)
"""The roots of the trees that readers use (72 bytes)."""

NetResizeDevices = FixedStruct("new_total_meta_blocks" / Int64ul, "new_total_data_blocks" / Int64ul)
"""Payload of RESIZE_DEVICES (16 bytes): the new sizes in 64 KiB and 4 KiB blocks.  0 leaves a size unchanged."""

NetCommitLogs = FixedStruct("raises_stable_seq" / Int8ul)
"""Payload of COMMIT_LOGS (spec 07 §3.9)."""

NetLend = FixedStruct("seq" / Int64ul, "first" / Int64ul, "end" / Int64ul, "least" / Int64ul, "extents" / Int64ul)
"""Payload of LEND (40 bytes), which borrows free 4 KiB blocks in transaction `seq` to trim them (spec 07 §3.7)."""
NetLoan = FixedStruct("end" / Int64ul, "trees" / Bytes(LogTrees.sizeof()))
"""Response to LEND (480 bytes).

end: the block number at which the next LEND request should start
trees: the encoded `LogTrees` of the transaction
"""
LENT_EXTENTS_MAX = 256
"""Maximum number of extents that one LEND request can borrow."""

OpenInoMapArgs = FixedStruct("group_nr" / Int64ul, "req_id" / Int64ul)
"""Request for an open inode map (16 bytes): the number of a group of 1024 inodes, and a request ID."""

OpenInoMap = FixedStruct("args" / OpenInoMapArgs, "bits" / Array(16, Int64ul))
"""Bitmap of the open inodes in a group (144 bytes), indexed by inode number modulo 1024."""


class LockMode(IntEnum):
    """Modes of cluster locks."""

    NULL = 0
    READ = 1
    WRITE = 2
    WRITE_ONLY = 3


NetLock = FixedStruct(
    "key" / KeyStruct,
    "write_seq" / Int64ul,
    "old_mode" / Int8ul,
    "new_mode" / Int8ul,
    "garbage" / Bytes(6),
)
"""A cluster lock message (48 bytes).

The kernel module leaves `garbage` uninitialized, and also `write_seq` in requests.  We write zeros there.
"""

NetLockRecover = FixedStruct("nr" / Int16ul, "garbage" / Bytes(6))
"""Header of a LOCK_RECOVER response (8 bytes), which is followed by `nr` locks."""

LOCK_RECOVER_MAX = (MAX_DATA_LEN - NetLockRecover.sizeof()) // NetLock.sizeof()
"""Maximum number of locks in one LOCK_RECOVER response (22)."""


def parse_payload(declaration: Any, data: Buffer, what: str) -> Container[Any]:
    """Parse a payload, which must have exactly the size of its declaration.  Raises FormatError."""
    if len(data) != declaration.sizeof():
        raise FormatError(f"{what}: payload of {len(data)} bytes, expected {declaration.sizeof()}")
    return declaration.parse(bytes(data))


class InoMap(NamedTuple):
    """A decoded `OpenInoMap`, which also serves as the payload of GROWTH (spec 07 §3.5).

    bits: bit n stands for inode n of the group
    sizes: in a GROWTH request, the file size in bytes for each bit that is set
    """

    group: int
    req_id: int
    bits: int
    sizes: tuple[int, ...] = ()

    def build(self) -> bytes:
        """Encode the map as 144 bytes, followed by 8 bytes for each size."""
        words = [self.bits >> 64 * index & (1 << 64) - 1 for index in range(16)]
        sizes = b"".join(size.to_bytes(8, "little") for size in self.sizes)
        return OpenInoMap.build({"args": {"group_nr": self.group, "req_id": self.req_id}, "bits": words}) + sizes

    @classmethod
    def parse(cls, data: Buffer, command: Command) -> InoMap:
        """Decode the map in a response to `command`.  Raises FormatError unless it is 144 bytes long."""
        raw = parse_payload(OpenInoMap, data, command.name)
        return cls(raw.args.group_nr, raw.args.req_id, sum(word << 64 * index for index, word in enumerate(raw.bits)))

    @classmethod
    def parse_growth(cls, data: Buffer) -> InoMap:
        """Decode a GROWTH request.  Raises FormatError for a wrong length, or an inode number or size >= 2**63."""
        found = cls.parse(data[: OpenInoMap.sizeof()], Command.GROWTH)
        rest = data[OpenInoMap.sizeof() :]
        sizes = tuple(int.from_bytes(rest[at : at + 8], "little") for at in range(0, len(rest), 8))
        if len(rest) != 8 * found.bits.bit_count() or found.group >> 53 or max(sizes, default=0) >> 63:
            raise FormatError(f"invalid GROWTH of {len(data)} bytes for the group {found.group}")
        return found._replace(sizes=sizes)


def parse_lock_recover(data: Buffer) -> list[Container[Any]]:
    """Return the `NetLock`s of a recover response; an empty list marks the end.

    Raises FormatError for more than 22 locks, or if their number does not match the payload size.
    """
    head = NetLockRecover.sizeof()
    size = NetLock.sizeof()
    if len(data) < head:
        raise FormatError(f"lock recover payload of {len(data)} bytes, at least {head} are needed")
    nr = NetLockRecover.parse(bytes(data[:head])).nr
    if nr > LOCK_RECOVER_MAX or len(data) != head + size * nr:
        raise FormatError(f"lock recover payload of {len(data)} bytes for {nr} locks, at most {LOCK_RECOVER_MAX} fit")
    # An `Array` would bypass the fast codec of `NetLock`, and all nodes wait while a new server parses their locks.
    return [NetLock.parse(bytes(data[at : at + size])) for at in range(head, len(data), size)]


def build_lock_recover(locks: Sequence[dict[str, Any]]) -> bytes:
    """Encode a LOCK_RECOVER response.  Raises FormatError if there are over 22 locks or a field is out of range."""
    if len(locks) > LOCK_RECOVER_MAX:
        raise FormatError(f"{len(locks)} locks in a recover response, at most {LOCK_RECOVER_MAX} fit")
    head = build(NetLockRecover, {"nr": len(locks), "garbage": bytes(6)}, "lock recover")
    return head + b"".join(build(NetLock, lock, "lock") for lock in locks)
