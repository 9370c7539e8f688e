"""Protocol between a mount and its member process: lines of JSON over a socketpair, each `[kind, payload]`.

| kind from the member | payload |
|---|---|
| `started` | pid |
| `failed` | errno and text |
| `status` | `QuorumStatus` |
| `counters` | values that changed |
| `fences` | requests that `fence/` shows |
| `server` | `ServerInfo` |
| `log` | level and text |
| `keys` | reason for refusing the last keys, empty if they are in use |
| `left` | reason, null after a requested leave or the removal of the slot |
| `died`, from the supervisor | reason; another member process follows |
| `idle`, from the supervisor | none; the member process that has left has ended |

| kind from the mount | payload |
|---|---|
| `leave` | none |
| `option` | name and value of a mount option |
| `fence` | rid and answer |
| `keys` | text of a key file |
| `server unreachable` | none |
| `take over` | true, or false to withdraw that |

No side ever blocks on the other: a new value of a kind replaces an older one that was not sent yet.
"""

from __future__ import annotations

import json
import logging
import threading
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.requests import FenceView
from scoutfs.quorum.status import QuorumStatus

LINE_MAX = 1 << 20
"""Maximum length of a line in bytes, including the newline."""

QUEUE_MAX = 1000
"""Maximum number of queued log lines; further ones are dropped and counted."""

_CHUNK = 65536


class LinkError(ScoutfsError):
    """The peer sent an invalid line, or the link is broken."""


class Entry(NamedTuple):
    """One message of the link."""

    kind: str
    payload: Any


class Decoder:
    """Decoder of received bytes.  Pure."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[Entry]:
        """Return the entries that `data` completes; raises LinkError."""
        self._buffer += data
        *lines, rest = self._buffer.split(b"\n")
        self._buffer = bytearray(rest)
        if max(map(len, [*lines, rest])) >= LINE_MAX:
            raise LinkError(f"a line of the link is longer than {LINE_MAX} bytes")
        return [_decode(line) for line in lines]


def encode(kind: str, payload: Any = None) -> bytes:
    """Return the line for an entry."""
    return json.dumps([kind, payload], separators=(",", ":")).encode() + b"\n"


class Outbox:
    """Queue of entries to send.  All threads may add entries; one task sends them.

    `put` keeps only the latest value of a kind, which is produced when it is sent.  `append` keeps all entries in
    order, up to a limit for log lines.  Appended entries are sent before the values of `put`.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._queue: deque[bytes] = deque()
        self._latest: dict[str, Callable[[], Any]] = {}
        self._dropped = 0
        self._token: trio.lowlevel.TrioToken | None = None
        self._wake = trio.Event()
        self._closed = False

    def put(self, kind: str, produce: Callable[[], Any]) -> None:
        """Send the result of `produce`, which replaces an unsent value of the same kind."""
        with self._lock:
            self._latest[kind] = produce
        self._notify()

    def append(self, kind: str, payload: Any = None) -> None:
        """Send `payload` after everything appended before."""
        with self._lock:
            if len(self._queue) < QUEUE_MAX or kind != "log":
                self._queue.append(encode(kind, payload))
            else:
                self._dropped += 1
        self._notify()

    def close(self) -> None:
        """End `send_all` once everything is sent; the caller adds nothing more."""
        self._closed = True
        self._notify()

    def take(self) -> bytes:
        """Return the bytes to send now, empty if there are none."""
        with self._lock:
            lines = list(self._queue)
            self._queue.clear()
            if self._dropped:
                lines.append(encode("log", [logging.WARNING, f"{self._dropped} log lines of the member were dropped"]))
                self._dropped = 0
            latest, self._latest = self._latest, {}
        lines += [encode(kind, produce()) for kind, produce in latest.items()]
        return b"".join(lines)

    async def send_all(self, stream: trio.SocketStream) -> None:
        """Send until cancelled or closed; raises LinkError when the link is broken."""
        self._token = trio.lowlevel.current_trio_token()
        while True:
            wake = self._wake
            data = self.take()
            if data:
                await _send(stream, data)
            elif self._closed:
                return
            else:
                await wake.wait()

    def _notify(self) -> None:
        if self._token is None:
            return  # `send_all` has not started yet
        try:
            self._token.run_sync_soon(self._wake_sender, idempotent=True)
        except trio.RunFinishedError:
            return  # the event loop has ended

    def _wake_sender(self) -> None:
        self._wake.set()
        self._wake = trio.Event()


async def receive(stream: trio.SocketStream, decoder: Decoder) -> list[Entry]:
    """Return the next entries, at least one; raises LinkError for invalid data and at the end of the stream."""
    while True:
        try:
            data = await stream.receive_some(_CHUNK)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise LinkError("the link is broken") from error
        if not data:
            raise LinkError("the link has ended")
        if entries := decoder.feed(bytes(data)):
            return entries


def encode_fences(views: tuple[FenceView, ...]) -> list[list[Any]]:
    """Return the payload of a `fences` entry; `decode_fences` is the inverse."""
    return [[view.rid, view.address, view.reason, view.started, view.fenced, view.error] for view in views]


def decode_fences(payload: Any) -> tuple[FenceView, ...]:
    """Return the fence requests of a `fences` entry; raises LinkError."""
    try:
        return tuple(
            FenceView(int(rid), str(address), str(reason), float(started), bool(fenced), bool(error))
            for rid, address, reason, started, fenced, error in payload
        )
    except (TypeError, ValueError, OverflowError) as error:
        raise LinkError(f"bad fence requests: {error}") from error


def decode_status(payload: Any) -> QuorumStatus:
    """Return the snapshot of a `status` entry; raises LinkError."""
    try:
        return QuorumStatus.from_dict(payload)
    except (KeyError, TypeError, ValueError, OverflowError) as error:
        raise LinkError(f"bad status: {error!r}") from error


def decode_counters(payload: Any) -> dict[str, int]:
    """Return the values of a `counters` entry; raises LinkError."""
    if not isinstance(payload, dict) or not all(isinstance(value, int) for value in payload.values()):
        raise LinkError("bad counters")
    return payload


def decode_pair(payload: Any, first: type, second: type) -> tuple[Any, Any]:
    """Return a payload of two values of the given types; raises LinkError."""
    if not isinstance(payload, list) or len(payload) != 2:
        raise LinkError(f"{payload!r} is not a pair")
    if not isinstance(payload[0], first) or not isinstance(payload[1], second):
        raise LinkError(f"{payload!r} is not a pair of {first.__name__} and {second.__name__}")
    return payload[0], payload[1]


def _decode(line: bytearray) -> Entry:
    try:
        entry = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise LinkError(f"bad line: {error}") from error
    if not isinstance(entry, list) or len(entry) != 2 or not isinstance(entry[0], str):
        raise LinkError("a line is not a pair of kind and payload")
    return Entry(*entry)


async def _send(stream: trio.SocketStream, data: bytes) -> None:
    try:
        await stream.send_all(data)
    except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
        raise LinkError("the link is broken") from error
