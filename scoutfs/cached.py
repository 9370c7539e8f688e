"""Cached properties that take no lock.

In Python 3.11, `functools.cached_property` holds one lock for all instances while it computes a value.  That can hang a
node: a worker thread reads a block for such a value, and waits because the lease has expired.  The event loop then
needs the same property of another instance, blocks on the lock, and so never renews the lease.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from functools import cached_property
else:

    class cached_property:
        """Property whose value is computed on first use.  Concurrent threads may each compute it."""

        def __init__(self, compute: Callable[[Any], Any]) -> None:
            self._compute = compute
            self.__doc__ = compute.__doc__

        def __get__(self, instance: Any, owner: type | None = None) -> Any:
            if instance is None:
                return self
            return instance.__dict__.setdefault(self._compute.__name__, self._compute(instance))


__all__ = ["cached_property"]
