"""Calls from a worker thread into the event loop that has started its job."""

import trio

from scoutfs.host.workers import event_loop


def run(function, *arguments):
    """Return the result of an asynchronous function."""
    return trio.from_thread.run(function, *arguments, trio_token=event_loop())


def run_sync(function, *arguments):
    """Return the result of a synchronous function."""
    return trio.from_thread.run_sync(function, *arguments, trio_token=event_loop())
