"""Payloads of the SPACE extension: the cluster's queue of requests for data blocks (spec 07 §3.14).

All sizes are in blocks of 4 KiB.
"""

import struct
from collections.abc import Iterable
from enum import IntEnum, IntFlag
from typing import Any, NamedTuple

from scoutfs.format.block import FormatError
from scoutfs.format.net import MAX_DATA_LEN

REQUESTS_MAX = 44
"""Maximum number of requests or grants in one message."""
BLOCKS_MAX = (1 << 32) - 1

_REQUEST = struct.Struct("<QQI??2x")
_GRANT = struct.Struct("<QI4x")
_FLAGS = struct.Struct("<Q")
_PLAN = struct.Struct("<QQQQQB7x")
_INO = struct.Struct("<Q")
_REPORT = struct.Struct("<QQQI?3x")


def recall_reserve(total: int) -> int:
    """Return how many of a volume's `total` blocks the writers leave to recalls while there is a releaser."""
    return min(total // 128, 1 << 16)


class SpaceRequest(NamedTuple):
    """Request for blocks of the file `ino`.  A node never repeats an `id`.

    is_recall: the blocks are for offline data
    ran_out: the node has found no free block after its last grant
    """

    id: int
    ino: int
    blocks: int
    is_recall: bool = False
    ran_out: bool = False


class SpaceGrant(NamedTuple):
    """Answer to a request: the blocks that it may allocate, or 0 if it must fail."""

    id: int
    blocks: int


class SpaceState(IntFlag):
    """State of the queue, which every node is told.

    HAS_RELEASER: a process is freeing space for the queue, or would if it had to
    RATIONED: a program needs a grant to allocate blocks
    BLOCKED: a request is waiting for blocks to be freed
    """

    NONE = 0
    HAS_RELEASER = 1
    RATIONED = 2
    BLOCKED = 4


class ReleaserRank(IntEnum):
    """Fitness of a process to be the releaser.  The server chooses the highest."""

    WITHOUT_LOCKS = 0
    ABLE = 1
    LEADING = 2


class SpacePlan(NamedTuple):
    """Message from a process that offers to be the releaser.  `token` tells the processes of one node apart.

    watermark: free blocks at `release-above`
    rate: blocks that it frees each second, or expects to; 0 while it can free none
    refused, refused_id: inode number and ID of a request that must fail if it is still blocked; 0 for none
    held: files whose requests must wait, whatever is free
    """

    token: int
    watermark: int = 0
    rate: int = 0
    refused: int = 0
    refused_id: int = 0
    rank: int = ReleaserRank.ABLE
    held: tuple[int, ...] = ()

    @staticmethod
    def held_max() -> int:
        """Return the number of held files that fit into a message."""
        return (MAX_DATA_LEN - _PLAN.size) // _INO.size


class SpaceReport(NamedTuple):
    """Answer to a `SpacePlan`.

    longest_ms: age of the oldest request
    stalled_ms: age of the oldest blocked request
    missing: blocks that the first blocked request lacks
    is_releaser: the process has been chosen
    blocked: the first of the requests that wait for blocks to be freed
    """

    free: int = 0
    longest_ms: int = 0
    stalled_ms: int = 0
    missing: int = 0
    is_releaser: bool = False
    blocked: tuple[SpaceRequest, ...] = ()


def build_requests(requests: Iterable[SpaceRequest]) -> bytes:
    """Encode the payload of WANT_SPACE."""
    return b"".join(_REQUEST.pack(*request) for request in requests)


def parse_requests(data: bytes) -> list[SpaceRequest]:
    """Decode the payload of WANT_SPACE.  Raises FormatError."""
    return [SpaceRequest(*fields) for fields in _entries(data, 0, _REQUEST)]


def build_grants(state: SpaceState, grants: Iterable[SpaceGrant]) -> bytes:
    """Encode the payload of GRANT_SPACE."""
    return _FLAGS.pack(state) + b"".join(_GRANT.pack(*grant) for grant in grants)


def parse_grants(data: bytes) -> tuple[SpaceState, list[SpaceGrant]]:
    """Decode the payload of GRANT_SPACE.  Raises FormatError."""
    grants = [SpaceGrant(*fields) for fields in _entries(data, _FLAGS.size, _GRANT)]
    return SpaceState(_FLAGS.unpack_from(data)[0]), grants


def build_plan(plan: SpacePlan) -> bytes:
    """Encode the request SERVE_SPACE."""
    return _PLAN.pack(*plan[:-1]) + b"".join(map(_INO.pack, plan.held))


def parse_plan(data: bytes) -> SpacePlan:
    """Decode the request SERVE_SPACE.  Raises FormatError."""
    held = tuple(ino for (ino,) in _entries(data, _PLAN.size, _INO))
    return SpacePlan(*_PLAN.unpack_from(data))._replace(held=held)


def build_report(report: SpaceReport) -> bytes:
    """Encode the response to SERVE_SPACE."""
    return _REPORT.pack(*report[:-1]) + build_requests(report.blocked)


def parse_report(data: bytes) -> SpaceReport:
    """Decode the response to SERVE_SPACE.  Raises FormatError."""
    blocked = tuple(SpaceRequest(*fields) for fields in _entries(data, _REPORT.size, _REQUEST))
    return SpaceReport(*_REPORT.unpack_from(data))._replace(blocked=blocked)


def _entries(data: bytes, start: int, entry: struct.Struct) -> Iterable[Any]:
    if len(data) < start or (len(data) - start) % entry.size:
        raise FormatError(f"a message about free space cannot have {len(data)} bytes")
    return entry.iter_unpack(data[start:])
