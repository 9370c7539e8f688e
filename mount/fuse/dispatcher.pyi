"""Type stubs for the compiled module `dispatcher.pyx`."""

from collections.abc import Awaitable, Callable
from typing import Any

import trio

from scoutfs.mount.fuse.load import Load

OVERDUE: float

def error_number(errors: Any, request: object, error: Exception) -> int: ...

class Dispatcher:
    buffer: Any
    handles: dict[int, Any]
    load: Load
    mapped: object
    caches_listings: bool
    last_handle: int
    last_retired: int
    turn: float
    parks_from: float
    def __init__(
        self,
        fd: int,
        max_write: int,
        handlers: Callable[[str], tuple[Any, Any]],
        control: tuple[int, bytes],
        inflight: Any,
        errors: Any,
        direct: Any,
        backlog: Any = None,
        spool: Any = None,
        lane: Any = None,
        *,
        mapped: object = False,
        root_guard: object = None,
        load: Load | None = None,
    ) -> None: ...
    def count(self, name: str) -> int: ...
    def read_requests(self, scope: trio.CancelScope) -> bool | Awaitable[None]: ...
    def dispatch(self, size: int, scope: trio.CancelScope) -> bool | Awaitable[None]: ...
    def latencies(self) -> dict[str, Any]: ...
