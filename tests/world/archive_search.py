"""The search with the archive service, which releases every idle file, and with a user who writes against a quota."""

import errno
import os
from collections import Counter

from tests.mount.requests import Failed
from tests.world.commands import EAGER, SERVICE, ArchiveService, init_archive, run_command, start_command
from tests.world.machine import Machine, NodeHistory
from tests.world.programs import LOGS, SPARSE_FILES
from tests.world.search import Search
from tests.world.system_calls import SystemCalls
from tests.world.world import World

USER = 1000
LIMIT = 256 << 10
CHUNK = 16 << 10
DURATION = 30.0
"""Virtual seconds for which faults are injected.  With the service, each one takes about a second of processor time."""


class ArchiveSearch(Search):
    """Run in which the programs' reads and writes need recalls, which the `Model` judges like any others."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._written = Counter[NodeHistory]()
        """Bytes of `USER` that each node has let through."""
        writable = [host for host in self.hosts if host is not self._read_only_host]
        first = writable[0]
        init_archive(first, *EAGER)
        run_command(first, "quota", "set", first.mount_point, "--user", USER, LIMIT)
        first.run(self._create_quota_files)
        # The other hosts need their recalls to be relayed.
        self._services = [ArchiveService(host) for host in self.random.sample(writable, self.random.randint(1, 2))]

    def are_delays_bounded(self) -> bool:
        """Return False also while no service can recall files."""
        hosts = {service.host for service in self._services} - self.sick_hosts()
        can_recall = any(host.can_answer and host.node.fails_since > self.world.now for host in hosts)
        return can_recall and super().are_delays_bounded()

    def fault_kill_service(self, host: Machine) -> None:
        host.kill(SERVICE)
        self.delays.failed(host)

    def admin_release(self, host: Machine) -> None:
        self._start_archive_command(host, "release")

    def admin_recall(self, host: Machine) -> None:
        self._start_archive_command(host, "recall")

    def admin_exceed_quota(self, host: Machine) -> None:
        """Let `USER` write as fast as possible, on a host with a writable mount."""
        if host.can_answer and not host.node.is_read_only:
            self._start(host, self._write_to_limit, host)

    def _start_archive_command(self, host: Machine, action: str) -> None:
        if host.can_answer:
            paths = self.random.sample((*SPARSE_FILES, *LOGS), 3)
            self._jobs.append(start_command(host, "archive", action, *(host.mount_point / path for path in paths)))

    def _create_quota_files(self, calls: SystemCalls) -> None:
        for host in self.hosts:
            with calls.opened(f"quota.{host.nr}", os.O_WRONLY | os.O_CREAT) as file:
                calls.chown(file, USER)
        calls.syncfs()

    def _write_to_limit(self, calls: SystemCalls, host: Machine) -> None:
        """Append until the quota refuses.  Nothing is ever deleted, so a node has one limit for its whole life."""
        node = host.node
        started = self.world.now
        try:
            with calls.opened(f"quota.{host.nr}", os.O_WRONLY | os.O_APPEND) as file:
                # The file belongs to the node that opened it, and fails with that node.
                while host.node is node:
                    calls.write(file, 0, b"x" * CHUNK)
                    self._written[node] += CHUNK
                    assert self._written[node] <= LIMIT, f"{host} has let {self._written[node]} bytes through"
        except Failed as failed:
            if failed.errno != errno.EDQUOT:
                self.model.call_failed(node, started, failed, "a write under a quota")
