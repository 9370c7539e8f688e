"""The protocol between the mount process and its member process, in `scoutfs.host.lines` format over a socket pair.

| kind from the member | payload |
|---|---|
| `started` | pid |
| `failed` | errno and text |
| `status` | `QuorumStatus` |
| `counters` | values that changed |
| `fences` | requests that `fence/` shows |
| `server` | `ServerInfo` |
| `waits` | long waits of the member and its server |
| `log` | level and text |
| `keys` | reason for refusing the last keys, empty if they are in use |
| `left` | reason, null after a requested leave or the removal of the slot |
| `died`, from the supervisor | reason; another member process follows |
| `idle`, from the supervisor | none; the member has left, and its process has exited |

| kind from the mount process | payload |
|---|---|
| `leave` | none |
| `option` | name and value of a mount option |
| `fence` | rid and answer |
| `keys` | text of a key file |
| `server unreachable` | none |
| `may serve` | none |
| `take over` | true, or false to withdraw the request |

Neither side ever blocks on the other.  For messages that carry state, a newer value replaces one that is still unsent.
"""

import logging
import threading
from collections import deque
from collections.abc import Callable
from typing import Any

import trio

from scoutfs.fencing.requests import FenceView
from scoutfs.host.lines import LinkError, encode, send
from scoutfs.quorum.status import QuorumStatus

QUEUE_MAX = 1000
"""Maximum number of queued log lines; further ones are dropped and counted."""


class LinkOutbox:
    """Queue of outgoing messages.  Any thread may add messages, and one task sends them.

    `put` keeps only the latest message of each kind, and computes its payload just before sending.  `append` keeps all
    messages in order, except that log lines are limited.  Appended messages are sent before the values of `put`.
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
        """Queue a message, replacing any unsent message of this kind.  `produce` computes the payload at send time."""
        with self._lock:
            self._latest[kind] = produce
        self._notify()

    def append(self, kind: str, payload: Any = None) -> None:
        """Queue a message behind all previously appended messages."""
        with self._lock:
            if len(self._queue) < QUEUE_MAX or kind != "log":
                self._queue.append(encode(kind, payload))
            else:
                self._dropped += 1
        self._notify()

    def close(self) -> None:
        """Make `send_all` return once everything is sent.  No message may be added afterwards."""
        self._closed = True
        self._notify()

    def take(self) -> bytes:
        """Remove the queued messages and return them encoded; b"" if there are none."""
        with self._lock:
            lines = list(self._queue)
            self._queue.clear()
            if self._dropped:
                lines.append(encode("log", [logging.WARNING, f"{self._dropped} log lines of the member were dropped"]))
                self._dropped = 0
            latest = self._latest
            self._latest = {}
        lines += [encode(kind, produce()) for kind, produce in latest.items()]
        return b"".join(lines)

    async def send_all(self, stream: trio.SocketStream) -> None:
        """Send queued messages until the task is cancelled or the outbox is closed.

        Raises LinkError if the link breaks.
        """
        self._token = trio.lowlevel.current_trio_token()
        while True:
            wake = self._wake
            data = self.take()
            if data:
                await send(stream, data)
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


def encode_fences(views: tuple[FenceView, ...]) -> list[list[Any]]:
    """Return the payload of a `fences` message; `decode_fences` is the inverse."""
    return [
        [view.rid, view.address, view.reason, view.started, view.fenced, view.error, view.replay_error]
        for view in views
    ]


def decode_fences(payload: Any) -> tuple[FenceView, ...]:
    """Return the fence requests in a `fences` message.  Raises LinkError."""
    try:
        return tuple(
            FenceView(
                int(rid), str(address), str(reason), float(started), bool(fenced), bool(error), replay_error=str(text)
            )
            for rid, address, reason, started, fenced, error, text in payload
        )
    except (TypeError, ValueError, OverflowError) as error:
        raise LinkError(f"bad fence requests: {error}") from error


def decode_status(payload: Any) -> QuorumStatus:
    """Return the snapshot in a `status` message.  Raises LinkError."""
    try:
        return QuorumStatus.from_dict(payload)
    except (KeyError, TypeError, ValueError, OverflowError) as error:
        raise LinkError(f"bad status: {error!r}") from error


def decode_counters(payload: Any) -> dict[str, int]:
    """Return the values in a `counters` message.  Raises LinkError."""
    if not isinstance(payload, dict) or not all(isinstance(value, int) for value in payload.values()):
        raise LinkError("bad counters")
    return payload
