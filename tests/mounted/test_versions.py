"""Data versions and fdatasync through real mounts, when the host of a writer loses power."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.mounted.hosts import Hosts

SIZE = 8192


@pytest.mark.slow
def test_synced_overwrites_survive_under_a_version_that_nobody_knows(make_hosts: Callable[..., Hosts]):
    def version(path: Path) -> str:
        return hosts.clusters[leader].run("scoutfs", "stat", "-s", "data_version", str(path)).stdout.strip()

    def release(path: Path, version: str) -> subprocess.CompletedProcess[str]:
        return hosts.clusters[leader].run("scoutfs", "release", "-V", version, str(path), check=False)

    hosts = make_hosts("h")
    leader, writer, _ = hosts.start()
    here, there = (hosts.mounts[nr].directory for nr in (leader, writer))
    ways = {"fdatasync": ["conv=notrunc,fdatasync"], "dsync": ["oflag=dsync"], "direct": ["oflag=dsync,direct"]}
    told = {}
    for name in ways:
        (there / name).write_bytes(b"o" * SIZE)
        told[name] = version(there / name)
    for name, options in ways.items():
        for byte in b"1N":  # the first one commits
            command = ["dd", f"of={there / name}", f"bs={SIZE}", "iflag=fullblock", "conv=notrunc", *options]
            subprocess.run(command, input=bytes([byte]) * SIZE, check=True, timeout=60)
    hosts[writer].power_off()
    for name in ways:
        assert (here / name).read_bytes() == b"N" * SIZE
        assert release(here / name, told[name]).returncode == 1
        assert release(here / name, version(here / name)).returncode == 0
