"""Access to the inside of a running node, for tests of behavior that system calls cannot provoke or observe."""

import inspect
from collections.abc import Awaitable, Callable
from typing import Any

import outcome
import trio

from scoutfs.client.background.worker import Background
from scoutfs.client.connection.client import Client
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.metadata.shared_trees.group_commit import GroupCommit
from scoutfs.mount.session import setup, wiring
from scoutfs.mount.session.node import Node
from scoutfs.server.lifecycle import ServerRun
from scoutfs.server.service import Service
from tests.world.scheduler import Scheduler, WaitQueue

PATIENCE = 300.0
"""Virtual seconds after which a wait of the scenario counts as a hang."""


class TaskCancelled(Exception):
    """End of a task without a result: the scenario has cancelled it, or its event loop has ended."""


class Task[Result]:
    """Function that runs in the event loop of a node or a server."""

    def __init__(self, loop: EventLoop, function: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        self._name = getattr(function, "__name__", "a task")
        self._token = loop.token
        self._scope = trio.CancelScope()
        self._outcome: outcome.Outcome | None = None
        self._ended = WaitQueue(loop.scheduler)
        self._token.run_sync_soon(trio.lowlevel.spawn_system_task, self._run, function, arguments)

    @property
    def has_ended(self) -> bool:
        return self._outcome is not None

    def cancel(self) -> None:
        self._token.run_sync_soon(self._scope.cancel)

    def result(self, timeout: float = PATIENCE) -> Result:
        """Wait for the end, and return the result or raise the exception.  Call this only once."""
        assert self._ended.wait_for(lambda: self.has_ended, timeout), f"{self._name} hangs"
        return self._outcome.unwrap()

    async def _run(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        ending: outcome.Outcome = outcome.Error(TaskCancelled(self._name))
        try:
            with self._scope:
                result = function(*arguments)
                ending = outcome.Value(await result if inspect.isawaitable(result) else result)
        except Exception as error:  # noqa: BLE001 - `result` raises it
            ending = outcome.Error(error)
        finally:
            self._outcome = ending
            self._ended.wake_all()


class EventLoop:
    """Event loop of the thread that creates this object."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.token = trio.lowlevel.current_trio_token()

    def start[Result](self, function: Callable[..., Awaitable[Result] | Result], *arguments: Any) -> Task[Result]:
        """Start a function, which may be asynchronous, in the event loop."""
        return Task(self, function, arguments)

    def call[Result](self, function: Callable[..., Awaitable[Result] | Result], *arguments: Any) -> Result:
        """Run a function to its end, see `start`."""
        return self.start(function, *arguments).result()


class Inside(EventLoop):
    """Real `Node` and its event loop.

    A scenario may read its objects directly, since only one simulated thread runs at a time.  Anything that changes
    them, or needs trio, goes through `call` or `start`.  Such changes bypass the caches of the simulated Linux.
    """

    def __init__(self, node: Node, scheduler: Scheduler) -> None:
        super().__init__(scheduler)
        self.node = node

    @property
    def client(self) -> Client:
        """Connection to the server."""
        return self.node.participation.client

    @property
    def files(self) -> VolumeClient:
        """Operations, locks and transactions of a read-write node."""
        return self.node.access._client

    @property
    def background(self) -> Background:
        """Background work of a read-write node."""
        return self.node.access._background


class InsideServer(EventLoop):
    """Real server of one term, and its event loop in the member process.  The rules of `Inside` apply."""

    def __init__(self, run: ServerRun, scheduler: Scheduler) -> None:
        super().__init__(scheduler)
        self.run = run

    @property
    def service(self) -> Service | None:
        """Connections, clients and locks; None until the server is ready."""
        return self.run._service

    @property
    def commits(self) -> GroupCommit:
        """Queue of the server's changes to the volume."""
        return self.run._volume


def record_servers(scheduler: Scheduler) -> None:
    """Make each server that starts from now on available as `server` of its `Machine`."""
    main = ServerRun.main

    async def recorded_main(run: ServerRun) -> None:
        scheduler.current.process.machine.server = InsideServer(run, scheduler)
        await main(run)

    ServerRun.main = recorded_main


def record_nodes(scheduler: Scheduler) -> None:
    """Make each node that is built from now on available as `inside` of its `Machine`."""

    def build_node(*arguments: Any) -> Node:
        node = wiring.build_node(*arguments)
        scheduler.current.process.machine.inside = Inside(node, scheduler)
        return node

    setup.build_node = build_node
