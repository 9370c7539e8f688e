"""Operations that tie a mount to a real Linux host, behind one object that a simulation can replace.

A node gets everything else from the standard library: clocks, threads, sockets and files in /proc.
"""

import contextlib
import gc
import logging
import os
import signal
import socket
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import NoReturn

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.host.mount_table import mounted_at
from scoutfs.host.workers import Tier
from scoutfs.log import Log
from scoutfs.member.supervisor import MemberMain, Supervisor, WantedSlot, fork_supervisor
from scoutfs.mount.host import fuseblk, loop_devices, syscalls
from scoutfs.mount.host.access_mode import AccessMode
from scoutfs.mount.host.daemonize import signals_to_handle
from scoutfs.mount.host.privileges import protect_from_resource_shortage
from scoutfs.mount.session.guardian import Guardian
from scoutfs.mount.session.kernel_connection import KernelConnection
from scoutfs.mount.session.preflight import Prepared
from scoutfs.mount.session.writable import COMMIT_INTERVAL
from scoutfs.storage.system import SystemIO

ENDING_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
"""Signals that cause an unmount.  SIGHUP does so only when the process runs in the foreground."""

_GC_THRESHOLDS = 50_000, 10, 10
"""Thresholds for Python's garbage collector.

With the defaults, collection takes a tenth of the time needed to create a file, because new items are long-lived.
"""
_SWITCH_INTERVAL = 0.0001
"""Seconds after which a thread yields the interpreter.  With the default, each request would wait 5 ms for a merge."""


class Host:
    """Linux host of one mount process: its devices, processes, signals and FUSE connection."""

    isolated_tiers: tuple[Tier, ...] = (Tier.REQUEST_CALL, Tier.BACKGROUND_CALL)
    """Tiers whose threads have a descriptor table of their own."""

    def __init__(self) -> None:
        self.io = SystemIO()
        """System calls on the devices."""
        self._guardian: Guardian
        """Guardian of this process, during `dedicated_process`."""
        self._deferred_signals: list[int] = []
        """Termination signals that arrived during a rejoin, for the next node to handle."""

    @contextlib.contextmanager
    def dedicated_process(self) -> Iterator[None]:
        """Tune this process for serving requests, and start its guardian.  Raises ScoutfsError."""
        sys.setswitchinterval(_SWITCH_INTERVAL)
        gc.freeze()
        gc.set_threshold(*_GC_THRESHOLDS)
        # From here on there are steps to undo, so signals stay blocked until the event loop handles them.
        signal.pthread_sigmask(signal.SIG_BLOCK, ENDING_SIGNALS)
        protect_from_resource_shortage()
        self._guardian = Guardian()
        try:
            yield
        finally:
            self._guardian.dismiss()
            loop_devices.remove_unused()

    def start_supervisor(
        self, link: socket.socket, keep: Iterable[int], wanted: WantedSlot, run_member: MemberMain
    ) -> Supervisor:
        """Start the supervisor of the member process, see `fork_supervisor`."""
        return fork_supervisor(link, keep, wanted, run_member)

    @contextlib.contextmanager
    def attached(self, prepared: Prepared, log: Log) -> Iterator[KernelConnection]:
        """Mount the directory, and yield its FUSE connection.  Raises ScoutfsError.

        The end of the context closes the connection, but does not unmount the directory.
        """
        kernel = _attach(prepared, log)
        self._guardian.guard(kernel.device, kernel.fuse)
        with contextlib.ExitStack() as stack:
            stack.callback(os.close, kernel.fuse)
            if kernel.sync_page is not None:
                stack.callback(kernel.sync_page.close)
            # These handlers catch the signals that arrive between the lifecycles of two nodes.
            for number in signals_to_handle(*ENDING_SIGNALS):
                old = signal.signal(number, lambda number, frame: self.defer_signal(number))
                stack.callback(signal.signal, number, old)
            yield kernel

    def defer_signal(self, number: int) -> None:
        """Save a termination signal for the next node to handle."""
        self._deferred_signals.append(number)

    async def watch_signals(
        self, handle: Callable[[int], None], task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> NoReturn:
        """Call `handle` with each termination signal that arrives, until cancelled."""
        in_background = os.getsid(0) == os.getpid()
        with trio.open_signal_receiver(*signals_to_handle(*ENDING_SIGNALS)) as signals:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, ENDING_SIGNALS)
            task_status.started()
            while self._deferred_signals:
                signal.raise_signal(self._deferred_signals.pop())
            while True:
                number = await anext(signals)
                if not (number == signal.SIGHUP and in_background):
                    handle(number)

    def free_memory(self) -> None:
        """Free the caches of a fenced node, once nothing refers to them."""
        gc.collect()


def _attach(prepared: Prepared, log: Log) -> KernelConnection:
    """Mount with the type fuseblk if possible, otherwise with the type fuse."""
    directory = prepared.directory
    options = prepared.request.options
    source = prepared.volume.data_path
    root_mode = prepared.root.inode.mode
    try:
        fuse, sync_page = fuseblk.attach(source, directory, options, root_mode=root_mode, fsid=prepared.volume.fsid)
        is_fuseblk = True
    except ScoutfsError as error:
        fuse, sync_page = syscalls.attach(source, directory, options, root_mode=root_mode), None
        is_fuseblk = False
        if not options.norecovery:
            text = f"sync(1) does not reach this mount, which commits changes every {COMMIT_INTERVAL:.0f} s instead"
            log(logging.INFO, f"{text}: {error}")
    mounted = mounted_at(directory)
    device = "" if mounted is None else mounted.device
    mode = AccessMode(device, is_read_only=options.read_only, is_noatime=options.noatime)
    return KernelConnection(directory, fuse, device, is_fuseblk, mode.is_read_only, mode.is_noatime, sync_page)
