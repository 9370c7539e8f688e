"""Asynchronous driver of the pure `Lifecycle`.  It runs the current step, and cancels it if an event supersedes it."""

from collections.abc import Awaitable, Callable, Mapping

import trio

from scoutfs.client.node_lifecycle import Departure, Lifecycle, Step
from scoutfs.waits import Waits

StepFunction = Callable[[], Awaitable[bool | None]]
"""Implementation of a step.  It returns False if the step has failed."""


class StepRunner:
    """Runner of a node's lifecycle steps."""

    def __init__(self, lifecycle: Lifecycle) -> None:
        self.lifecycle = lifecycle
        self.ending = trio.Event()
        """Event that is set when the node is asked to shut down."""
        self.rejoining_text = ""
        """Clause for `.scoutfs/waiting` that says what a fenced node is waiting for; empty before the fence."""
        self._current_step = trio.CancelScope()
        self._running = Step.SERVE, 0.0
        """The step that is running, which may lag behind the lifecycle, and its start time."""

    def waits(self) -> Waits:
        """Return the duration of the current step of leaving or rejoining."""
        step, began = self._running
        if step in (Step.SERVE, Step.STAY_FENCED):
            return {}
        return {f"the node's step {step.name}": trio.current_time() - began}

    def request_end(self, departure: Departure) -> None:
        """Make the node leave."""
        before = self.lifecycle.step
        self.lifecycle.end_requested(departure, trio.current_time())
        self._cancel_if_changed(before)
        self.ending.set()

    def fenced(self, *, wants_slot: bool) -> None:
        """Make the node rejoin, if its options allow that."""
        before = self.lifecycle.step
        self.lifecycle.fenced(trio.current_time(), wants_slot=wants_slot)
        self._cancel_if_changed(before)

    async def run(self, functions: Mapping[Step, StepFunction]) -> None:
        """Run steps until the lifecycle is over."""
        lifecycle = self.lifecycle
        while not lifecycle.is_over:
            step = lifecycle.step
            result = None
            self._running = step, trio.current_time()
            with trio.CancelScope(deadline=lifecycle.deadline) as self._current_step:
                result = await functions[step]()
            if lifecycle.step is step:
                lifecycle.step_ended(trio.current_time(), has_failed=result is False)

    def _cancel_if_changed(self, before: Step) -> None:
        if self.lifecycle.step is not before:
            self._current_step.cancel()


async def cancel_on(event: trio.Event, scope: trio.CancelScope) -> None:
    """Cancel a scope when an event is set."""
    await event.wait()
    scope.cancel()
