# cython: annotation_typing=False, auto_pickle=False
"""Plain functions that wait by being called again (docs/internals/design.md#request-handlers).

A request handler has no checkpoint, so no lock moves between its checks and its reply.  If it lacks something, it
raises `Wait` before its first change, and its caller waits and calls it again.  `VolumeClient.try_ask` and `try_run`
do that for locks, blocks and commits.  A handler that has to wait after its change returns an awaitable instead.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeAlias, TypeVar

import trio

Result = TypeVar("Result")
Value = TypeVar("Value")

Soon: TypeAlias = Result | Awaitable[Result]
"""A result, or an awaitable for it, which the receiver must await without a checkpoint in between."""


class Wait(trio.WouldBlock):
    """Signal that a function has changed nothing, and must be called again.

    call_again: waits for what is missing, and returns the result of the function that it is given
    """

    def __init__(self, call_again: Callable[[Callable[[], Any]], Awaitable[Any]]) -> None:
        self.call_again = call_again


def wait_for(wait: Callable[..., Awaitable[object]], *arguments: object) -> Wait:
    """Return the signal to call a function again after `await wait(*arguments)`."""

    async def call_again(function: Callable[[], Any]) -> Any:
        await wait(*arguments)
        return function()

    return Wait(call_again)


def call(function: Callable[..., Soon[Result]], *arguments: object) -> Soon[Result]:
    """Call a function that may raise `Wait`.  If it does, return an awaitable that repeats the call."""
    try:
        return function(*arguments)
    except Wait as wait:
        return repeated(wait.call_again, partial(function, *arguments))


async def repeated(call_again: Callable[[Callable[[], Any]], Awaitable[Any]], function: Callable[[], Any]) -> Any:
    """Wait as a `Wait` demands, and call a function again until it raises no other; return its final result."""
    while True:
        try:
            result = await call_again(function)
        except Wait as wait:
            call_again = wait.call_again
        else:
            return await settled(result)


async def settled(result: Any) -> Any:
    """Return the value of a `Soon`."""
    return await result if is_pending(result) else result


def is_pending(result: object) -> bool:
    """Return True if a `Soon` has yet to be awaited."""
    return hasattr(result, "__await__")


def after(step: Awaitable[object] | None, function: Callable[..., Soon[Result]], *arguments: object) -> Soon[Result]:
    """Call a function once a step has ended, which is not repeated if the function has to wait.  None is no step."""
    return function(*arguments) if step is None else _later(step, lambda _: function(*arguments))


def then(value: Soon[Value], function: Callable[[Value], Soon[Result]]) -> Soon[Result]:
    """Call a function with a value, as soon as that is there."""
    return _later(value, function) if is_pending(value) else function(value)  # type: ignore[arg-type]


async def _later(step: Any, function: Callable[[Any], Any]) -> Any:
    return await settled(call(function, await step))
