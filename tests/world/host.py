"""The `Host` of a mount process on a simulated machine."""

import contextlib
import errno
import math
import threading
import types
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import trio

from scoutfs.member.supervisor import MemberLauncher, MemberMain, Supervisor, WantedSlot, supervise
from scoutfs.mount.control.tree import NAME
from scoutfs.mount.host.syscalls import AttachError
from scoutfs.mount.session.host import Host
from scoutfs.mount.session.kernel_connection import KernelConnection
from scoutfs.storage.device import AlignedBuffers
from tests.mount.requests import Failed
from tests.world.binding import replace_binding
from tests.world.descriptor_calls import DescriptorCalls
from tests.world.descriptors import Condition
from tests.world.linux import KernelThread, Mount, run
from tests.world.scheduler import Process, WaitQueue
from tests.world.system_calls import FOR_LISTING

DEVICE = "0:99"
"""MAJOR:MINOR of every simulated mount."""


class SimulatedHost(Host):
    """Host of the calling process."""

    isolated_tiers = ()

    def __init__(self, machine: Any) -> None:
        super().__init__()
        self.io = machine.adapter
        self._machine = machine
        self._signaled = Condition(machine.table, lambda: self._deferred_signals)

    def dedicated_process(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def start_supervisor(self, link: Any, keep: Iterable[int], wanted: WantedSlot, run_member: MemberMain) -> Any:
        with link:
            return _Supervisor(self._machine, link, wanted, _forked(run_member, {}))

    @contextlib.contextmanager
    def attached(self, prepared: Any, log: Any) -> Iterator[KernelConnection]:
        mount = self._machine.linux = Mount(self._machine.table, self._machine.kernel)
        process = mount.scheduler.current.process
        process.after_running = mount.connection.collect_replies
        process.at_exit["guardian"] = mount.connection.end
        self._kernel = _Kernel(
            prepared.directory, mount, self._machine.node_started, prepared.request.options.read_only
        )
        yield self._kernel

    def defer_signal(self, number: int) -> None:
        super().defer_signal(number)
        self._signaled.notify()

    async def watch_signals(self, handle: Callable[[int], None], task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        while True:
            await trio.lowlevel.wait_readable(self._signaled.number)
            handle(self._deferred_signals.pop(0))

    def free_memory(self) -> None:
        assert self._kernel.is_serving, "the binding would still refer to the fenced node"


class _Supervisor(Supervisor, MemberLauncher):
    """Supervisor process, which runs the real `supervise`: its handle, and its means to start member processes."""

    def __init__(self, machine: Any, link: Any, wanted: WantedSlot, run_member: MemberMain) -> None:
        self._machine = machine
        self._process = machine.new_process("scoutfs-restart", machine.scheduler.current.process)
        self.pid = self._process.pid
        self._has_start_signal = False
        self._has_end_signal = False
        self._signaled = WaitQueue(machine.scheduler)
        self._exited = Condition(machine.table, lambda: self._process.has_exited)
        self._process.at_exit["pidfd"] = self._exited.notify
        link.give_to(self._process)

        def main() -> None:
            with contextlib.suppress(OSError):
                supervise(link, wanted, lambda *arguments: _forked(run_member, {})(*arguments), self)

        self._process.start(main)

    def start_member(self) -> None:
        self._has_start_signal = True
        self._signaled.wake_all()

    def end(self) -> None:
        self._has_end_signal = True
        self._signaled.wake_all()
        self._process.resume()

    async def wait(self) -> None:
        await trio.lowlevel.wait_readable(self._exited.number)

    def reap(self) -> None:
        self._process.exited.wait_for(lambda: self._process.has_exited)

    def await_start(self) -> bool:
        self._signaled.wait_for(lambda: self._has_start_signal or self._has_end_signal)
        self._has_start_signal = False
        return not self._has_end_signal

    def pause(self, seconds: float) -> bool:
        return not self._signaled.wait_for(lambda: self._has_end_signal, seconds)

    def run(self, link: Any, run_member: Callable[[], bool]) -> int | None:
        member: Process = self._machine.new_process("scoutfs-member", self._process)
        member.at_exit["SIGCHLD"] = self._signaled.wake_all
        link.give_to(member)
        member.start(lambda: 0 if run_member() else 1)
        self._signaled.wait_for(lambda: member.has_exited or self._has_end_signal)
        if member.has_exited:
            return member.exit_code
        member.kill()
        member.exited.wait_for(lambda: member.has_exited)
        return None


def _forked(value: Any, copies: dict[int, Any]) -> Any:
    """Return a value as a forked process has it: the product's objects are copies, while files and mappings are shared.

    copies: the copies so far, by the ID of their originals
    """
    kind = type(value)
    if id(value) in copies:
        return copies[id(value)]
    if kind in (threading.Lock, AlignedBuffers):
        return kind()
    if kind is types.MethodType:
        return types.MethodType(value.__func__, _forked(value.__self__, copies))
    if kind.__name__ == "partial":
        return kind(value.func, *_forked(value.args, copies), **value.keywords)
    if kind in (list, tuple, set):
        return copies.setdefault(id(value), kind(_forked(item, copies) for item in value))
    if kind in (dict, defaultdict):
        copy = copies[id(value)] = value.copy()
        copy.update({key: _forked(item, copies) for key, item in value.items()})
        return copy
    if not kind.__module__.startswith(("scoutfs.storage", "scoutfs.fencing", "scoutfs.keys", "scoutfs.member")):
        return value
    if not (hasattr(kind, "__slots__") and kind.__name__ == "MemberOptions") and not hasattr(value, "__dict__"):
        return value
    copy = copies[id(value)] = object.__new__(kind)
    for name in getattr(kind, "__slots__", None) or vars(value):
        object.__setattr__(copy, name, _forked(getattr(value, name), copies))
    return copy


class _Kernel(KernelConnection):
    """Connection to the simulated Linux.  It also takes the place of the request loop."""

    def __init__(self, directory: str, mount: Mount, node_started: Callable[[], None], is_read_only: bool) -> None:
        super().__init__(directory, mount.connection.number, DEVICE, is_fuseblk=True, is_read_only=lambda: is_read_only)
        self._mount = mount
        self._node_started = node_started
        self._dispatcher: Any = None
        self._guards = DescriptorCalls(mount, [], is_clone=True)
        self.is_serving = False

    @contextlib.contextmanager
    def session(self, operations: Any) -> Iterator[None]:
        self._dispatcher = operations.raw_handler
        # The dispatcher polls in real time, during which no simulated device responds.
        self._dispatcher.turn = 0
        # It also measures latencies in real time, so the size of `.scoutfs/metrics` would differ between runs.
        no_latencies = operations.latencies() | {"kinds": {}}
        operations.latencies = lambda: no_latencies
        replace_binding(operations.control)
        self.is_serving = True
        self._node_started()
        yield

    async def serve(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._read_requests, nursery)

    async def _read_requests(self, nursery: trio.Nursery) -> None:
        """Start requests until one suspends; then another task reads on."""
        connection = self._mount.connection
        with trio.CancelScope() as scope:
            while self.is_serving and not connection.has_ended:
                with contextlib.suppress(trio.ClosedResourceError):
                    await trio.lowlevel.wait_readable(self.fuse)
                while self.is_serving and connection.queue:
                    message = connection.queue.popleft()
                    memoryview(self._dispatcher.buffer)[: len(message)] = message
                    # The dispatcher would decide by the real clock whether to park, so a seed would not replay.
                    parks = self._mount.scheduler.random.random() < self._mount.parking_rate
                    self._dispatcher.parks_from = 0 if parks else math.inf
                    rest = self._dispatcher.dispatch(len(message), scope)
                    if rest is not True:
                        nursery.start_soon(self._read_requests, nursery)
                        await rest
                        return

    def stop_serving(self) -> None:
        self.is_serving = False
        trio.lowlevel.notify_closing(self.fuse)

    def detach(self, *, lazy: bool = False) -> None:
        if not self._mount.detach(lazy=lazy):
            raise AttachError(f"{self.directory}: is in use", errno.EBUSY)

    def is_mounted(self) -> bool:
        return self._mount.is_attached

    may_be_shown = is_mounted

    def drop_unused(self) -> None:
        self._mount.drop_unused()

    def revalidate(self, ino: int) -> None:
        pass

    def walk(self, names: list[bytes]) -> int:
        try:
            with self._mount.walk(names):
                return 0
        except Failed as failed:
            return failed.errno

    def can_force_lookups(self) -> bool:
        return self._mount.is_reachable and self._mount.opens_handles

    def look_up_in(self, caller: int, node: int, path: list[bytes], name: bytes, opened: Callable[[], None]) -> int:
        mount = self._mount
        if not mount.is_reachable:
            return errno.ENODEV
        try:
            with mount.open_handle(node) if mount.opens_handles else mount.walk(path) as directory:
                opened()
                try:
                    with mount.walk([name], start=directory):
                        return 0
                except Failed as failed:
                    if failed.errno != errno.ESTALE:
                        raise
                with mount.walk([name], start=directory, is_forced=True):
                    return 0
        except Failed as failed:
            return failed.errno

    def open_directory(self, caller: int, node: int, path: list[bytes]) -> Any:
        mount = self._mount
        if mount.is_reachable:
            with (
                contextlib.suppress(Failed),
                mount.open_handle(node) if mount.opens_handles else mount.walk(path) as inode,
            ):
                return self._guards.open(inode, FOR_LISTING)
        return None

    def flock(self, fd: Any, operation: int) -> int:
        try:
            self._guards.flock_directory(fd, operation)
        except Failed as failed:
            return failed.errno
        return 0

    def close_directory(self, fd: Any) -> None:
        self._guards.close(fd)

    def refresh_attributes(self, node: int) -> Any:
        if self.can_force_lookups():
            with contextlib.suppress(Failed), self._mount.open_handle(node) as inode:
                inode.has_attributes = False  # AT_STATX_FORCE_SYNC
                self._mount.refresh(inode)
                return inode.access[:3], 0
        return None

    def open_control(self) -> None:
        if self._mount.is_attached:
            self.walk([NAME])

    def probe_size(self, name: bytes, locks_inode: bool, end: Callable[[], object]) -> Any:
        mount = self._mount
        try:
            if not mount.is_attached:
                return None
            if locks_inode:
                with contextlib.suppress(Failed), mount.walk([NAME, name]) as inode:
                    run(inode.setattr(KernelThread(mount)))
            with mount.walk([NAME, name]) as inode:
                return inode.size, *inode.access
        except Failed:
            return None
        finally:
            end()
            if mount.is_attached:
                self.walk([NAME, name])

    def start_write_back(self, name: bytes, ranges: Any, end: Callable[[], object]) -> None:
        """Do nothing, as if the file could not be opened.  The invalidation then writes the pages one by one."""
        end()
