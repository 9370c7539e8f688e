"""Payloads of the LOAD extension: the counters of each node, as JSON documents in pages (spec 07 §3.15)."""

import json
from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import Any, NamedTuple

from construct import Int32ul

from scoutfs.format.block import FormatError
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.net import MAX_DATA_LEN
from scoutfs.format.payloads import parse_payload

NetPage = FixedStruct("offset" / Int32ul)
"""Payload of the requests GET_LOAD and REPORT_LOAD."""

REPORT_MAX = 32 << 10
"""Maximum number of bytes in the report of a node."""


class Presence(StrEnum):
    """The server's record of a node, apart from its report."""

    CONNECTED = "connected"
    ABSENT = "absent"
    EARLIER_VERSION = "earlier_version"
    KERNEL_MODULE = "kernel_module"


class Totals(NamedTuple):
    """The counters of a node.  They only grow, except that `member_secs` restarts with the member process."""

    requests: float
    read_bytes: float
    written_bytes: float
    request_secs: float
    mount_secs: float
    member_secs: float
    commits: float
    revocations: float
    lock_waits: float


class Share(NamedTuple):
    """The counters of a user or a program on one node.

    serial: identifies the row; its counters began at 0
    uid: None for the row of all others
    program, parent: empty if they are unknown, and in the row of a user
    """

    serial: int
    uid: int | None
    program: str
    parent: str
    requests: float
    read_bytes: float
    written_bytes: float
    request_secs: float


class LoadReport(NamedTuple):
    """The load of a node.

    clock: seconds on the node's monotonic clock
    blocked: number of requests that are blocked
    contended: {first inode, or None for the rename lock: revocations in the last minute}
    users, programs: empty if the reader may not see them
    """

    host: str
    clock: float
    totals: Totals
    blocked: int
    contended: Mapping[int | None, int]
    users: tuple[Share, ...] = ()
    programs: tuple[Share, ...] = ()

    def fields(self) -> dict[str, Any]:
        """Return the JSON object.  Everything that concerns users is below `callers`."""
        return {
            "host": self.host,
            "clock": self.clock,
            "totals": self.totals._asdict(),
            "blocked": self.blocked,
            "contended": list(self.contended.items()),
            "callers": {"users": self.users, "programs": self.programs},
        }

    @classmethod
    def of(cls, found: Any) -> LoadReport:
        """Decode the result of `fields`, with or without `callers`.  Raises FormatError."""
        try:
            callers = found.get("callers", {})
            return cls(
                str(found["host"]),
                _amount(found["clock"]),
                Totals(*(_amount(found["totals"][name]) for name in Totals._fields)),
                int(found["blocked"]),
                {_optional(first): int(count) for first, count in found["contended"]},
                tuple(_share(*row) for row in callers.get("users", ())),
                tuple(_share(*row) for row in callers.get("programs", ())),
            )
        except (AttributeError, LookupError, TypeError, ValueError, OverflowError) as error:
            raise FormatError(f"invalid report of the load: {error!r}") from error


class PagedDocument:
    """The sending side of a document.  A request for its first page takes a new snapshot."""

    def __init__(self, snapshot: Callable[[], Mapping[str, Any]]) -> None:
        self._snapshot = snapshot
        self._document = b""

    def answer(self, request: bytes) -> bytes:
        """Return the response to a request.  Raises FormatError."""
        offset = parse_payload(NetPage, request, "request for a page").offset
        if offset == 0:
            self._document = json.dumps(self._snapshot(), separators=(",", ":")).encode()
        return self._document[offset : offset + MAX_DATA_LEN]


def page_after(received: bytes) -> bytes:
    """Return the request for the page that follows the `received` part of a document."""
    return NetPage.build({"offset": len(received)})


def is_last(page: bytes) -> bool:
    """Return True if no page follows this one."""
    return len(page) < MAX_DATA_LEN


def parse_document(data: bytes) -> dict[str, Any] | None:
    """Return the object in a document, or None if it has none."""
    try:
        found = json.loads(data)
    except ValueError, RecursionError:
        return None
    return found if isinstance(found, dict) else None


def _share(serial: Any, uid: Any, program: Any, parent: Any, *sums: Any) -> Share:
    return Share(int(serial), _optional(uid), str(program), str(parent), *map(_amount, sums))


def _optional(number: Any) -> int | None:
    return None if number is None else int(_amount(number))


def _amount(number: Any) -> float:
    if not 0 <= number < 2**64:
        raise ValueError(number)
    return number
