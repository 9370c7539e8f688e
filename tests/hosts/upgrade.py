"""The upgrade from the previous release, host by host.  `make test-hosts` runs it, and CI does not."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.hosts.cluster import Cluster, GuideSteps, Layout, go_on, install_blocks
from tests.hosts.guests import Guest, eventually

pytestmark = pytest.mark.timeout(1800)

PREVIOUS = "/packages/previous"
"""Directory of the guests with the package and the README of the previous release."""


@pytest.fixture
def cluster(guests: Cluster, tmp_path: Path) -> Iterator[Cluster]:
    """Set a cluster up as the previous README says.  A directory of this machine takes the place of NFS."""
    try:
        guests.connect_storage(Layout(two_luns=True))
        readme = guests.hosts[0].run(f"cat {PREVIOUS}/README.md")
        readme = readme.replace("/dev/disk/by-id/META", guests.meta).replace("/dev/disk/by-id/DATA", guests.data)
        package, mkfs, fstab, mount, archive = install_blocks(readme)
        guests.run_on_all(f"echo 'none /nfs/archive hostfs {tmp_path} 0 0' >>/etc/fstab; mount --mkdir /nfs/archive")
        guests.run_on_all(f"cd {PREVIOUS}; {package}")
        guests.create_volume(mkfs, fstab, mount)
        guests.hosts[0].run(archive)
        yield guests
    finally:
        guests.save_logs("upgrade")


class ColdFiles:
    """Files that are offline until a host reads them."""

    def __init__(self) -> None:
        self.digests: dict[str, str] = {}

    def create(self, host: Guest, *names: str) -> None:
        """Write files with random contents, and release them."""
        for name in names:
            self.digests[name] = host.run(f"head -c 1M /dev/urandom | tee /mnt/{name} | md5sum")
        states = host.run(f"cd /mnt; scoutfs archive release {' '.join(names)}; scoutfs archive ls {' '.join(names)}")
        assert [line.split()[0] for line in states.splitlines()] == ["offline"] * len(names)

    def read(self, host: Guest, *names: str) -> None:
        """Read files, and check their contents."""
        for name in names:
            assert host.run(f"md5sum </mnt/{name}") == self.digests[name]


def upgrade(cluster: Cluster, host: Guest) -> None:
    """Upgrade a host as docs/how-to/install.md says, while the other hosts write."""
    with cluster.writing(*(other for other in cluster.hosts if other is not host)) as writers:
        host.run("umount /mnt")
        host.run(f"cd /packages; {GuideSteps.read().package}")
        go_on(writers)
        host.run("systemctl start /mnt")
        eventually("status shows all members", lambda: host.attempt("scoutfs status")[0] == 0)
        go_on(writers)
    with cluster.writing() as writers:
        go_on(writers)
    cluster.check_files()


def runs_the_new_version(host: Guest) -> None:
    """Check that the new package is installed, and that no process has a file of the previous one mapped."""
    version = host.run("dpkg-deb --field /packages/*.deb Version").partition("-")[0]
    assert version != host.run(f"dpkg-deb --field {PREVIOUS}/*.deb Version").partition("-")[0]
    assert version in host.run("scoutfs --version").split()
    host.run("grep -q /usr/lib/scoutfs/ /proc/$(systemctl show --value -p MainPID scoutfs-archive)/maps")
    assert host.run("grep -ls '/usr/lib/scoutfs/.*(deleted)' /proc/*/maps || true") == ""


def test_upgrade_host_by_host(cluster: Cluster) -> None:
    last, first, second = cluster.leader_first()
    cold = ColdFiles()
    cold.create(last, "by-old", *(f"{when}-{host}" for when in ("mixed", "old") for host in cluster.hosts))

    # until the new version writes to the archive, both versions recall
    upgrade(cluster, first)
    for host in cluster.hosts:
        cold.read(host, f"mixed-{host}")

    # afterwards the archivers of 0.2.0 refuse the archive, and an upgraded host recalls files for their nodes
    cold.create(first, "by-new", *(f"new-{host}" for host in cluster.hosts))
    last.run("until journalctl -q -u scoutfs-archive | grep -q 'written by a newer version'; do sleep 1; done")
    cold.read(last, "by-old")
    upgrade(cluster, second)
    cold.read(last, "by-new")

    upgrade(cluster, last)
    for host in cluster.hosts:
        runs_the_new_version(host)
        cold.read(host, f"old-{host}", f"new-{host}")
    cluster.has_keys_of(cluster.hosts)
    last.run("scoutfs archive verify /mnt; scoutfs archive status /mnt")
    cluster.check_volume()
    for host in cluster.hosts:
        cold.read(host, *cold.digests)
