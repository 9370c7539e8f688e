"""`scoutfs-fenced` with a command that records its arguments."""

import subprocess

from tests.mounted.cluster import Cluster, wait_until
from tests.mounted.hosts import Hosts

FORCE_UNMOUNT = """
for link in "$SCOUTFS_RUN_DIR"/f.*; do
    [ "$(cat "$link/rid" 2>/dev/null)" = "$SCOUTFS_FENCED_REQ_RID" ] || continue
    umount.scoutfs -f "$(dirname "$(readlink "$link")")" || exit 1
done
"""
"""The command of the original's tests: it ends the mount with that rid, and succeeds if there is none."""


class FenceDaemon:
    """The fence daemon of one host.

    action: shell script that it runs for a request
    delay: polling interval in seconds
    """

    def __init__(self, cluster: Cluster, action: str = FORCE_UNMOUNT, delay: int = 1) -> None:
        self._cluster = cluster
        directory = cluster.directory
        self._log, command, config = (directory / name for name in ("fences", "fence-command", "fenced.conf"))
        command.write_text(
            f'#!/bin/bash\necho "$SCOUTFS_FENCED_REQ_RID $SCOUTFS_FENCED_REQ_IP $*" >>{self._log}\n{action}'
        )
        command.chmod(0o755)
        config.write_text(
            f"SCOUTFS_FENCED_DELAY={delay}\nSCOUTFS_FENCED_RUN={command}\nSCOUTFS_FENCED_RUN_ARGS='some words'\n"
        )
        cluster.environment["SCOUTFS_FENCED_CONFIG_FILE"] = str(config)

    @classmethod
    def on(cls, hosts: Hosts, nr: int) -> FenceDaemon:
        """Return a daemon with the real fence command, for one of separate hosts that were made without daemons."""
        return cls(hosts.clusters[nr], f"SCOUTFS_CLUSTER_HOST={nr} exec {hosts.separate.fence_command}\n")

    def start(self) -> None:
        """Run it until the test ends; return once it runs, which takes many seconds on a busy machine."""
        self._cluster.start("scoutfs-fenced")
        wait_until(lambda: "fenced.lock" in self._cluster.links(), "the start of the fence daemon", 60)

    def once(self) -> subprocess.CompletedProcess[str]:
        """Run one poll."""
        return self._cluster.run("scoutfs-fenced", "--once", check=False)

    def calls(self) -> list[tuple[str, str]]:
        """Return rid and address of each request that was answered."""
        try:
            lines = self._log.read_text().splitlines()
        except FileNotFoundError:
            return []
        for line in lines:
            assert line.endswith(" some words")
        return [(line.split()[0], line.split()[1]) for line in lines]

    def rids(self) -> list[str]:
        """Return the rids that it was asked to fence, in order."""
        return [rid for rid, _ in self.calls()]
