"""The upgrade from the previous release, by the steps of the changelog.  `make test-hosts` runs it, and CI does not.

Three members are set up as the previous README says.  A fourth host, the reader, mounts with `ro`.
"""

import json
import re
import time
from collections.abc import Iterator
from typing import Any

import pytest

from tests.hosts.cluster import (
    LUN,
    Cluster,
    GuideSteps,
    Layout,
    UpgradeSteps,
    create_key,
    go_on,
    install_blocks,
    on_all,
)
from tests.hosts.guests import Guest, eventually
from tests.mounted.archive.servers import SeaweedFS

pytestmark = pytest.mark.timeout(1800)

PREVIOUS = "/packages/previous"
"""Directory of the guests with the package and the README of the previous release."""

STEPS = UpgradeSteps.read()

LARGE = "8M"
"""Size of a file that a reader can recall in part (spec 08 §9)."""

_PART = "bs=4K count=1 status=none"
_PART_BLOCK = 1300

POWER_CUTS_MAX = 3
"""Attempts to get a replay.  A power cut just after a commit of every node leaves nothing to replay."""


@pytest.fixture
def cluster(guests: Cluster) -> Iterator[Cluster]:
    try:
        guests.connect_storage(Layout())
        yield guests
    finally:
        guests.save_logs("upgrade")


def test_upgrade_host_by_host(s3: SeaweedFS, cluster: Cluster) -> None:
    reader = install_previous_release(cluster, s3)
    last, first, second = cluster.leader_first()
    hosts = [first, reader, second, last]
    cold = ColdFiles()
    cold.create(last, *(f"{when}-{host}" for when in ("mixed", "led", "upgraded", "cut") for host in hosts))
    cluster.has_keys_of(hosts)

    upgrade(cluster, first)
    cold.read_on_each(hosts, "mixed")
    share_offline_files(cold, old=last, new=first)

    # The guide takes the leader last, but a failover can make the new version lead at any time.
    lead(cluster, first)
    cold.read_on_each(hosts, "led")
    lead(cluster, last)

    upgrade(cluster, reader)
    is_an_ordinary_read_only_node(cluster, reader, writer=last)
    cold.create(first, "for-reader", "left-partial", size=LARGE)
    cold.read(reader, "for-reader")
    cold.read_part(first, "left-partial")
    upgrade(cluster, second)
    upgrade(cluster, last)
    cold.read_on_each(hosts, "upgraded")

    uses_the_key_file_and_the_intent_log(cluster, reader)
    assert any(replays_after_a_power_cut(cluster, reader) for _ in range(POWER_CUTS_MAX))
    is_an_ordinary_read_only_node(cluster, reader, writer=last)
    cold.read_on_each(hosts, "cut")
    cold.read(reader, *cold.names)
    last.run("scoutfs archive verify /mnt")
    for host in hosts:
        healthy_status(host)

    announce("fsck")
    reader.run(STEPS.unmount)
    cluster.check_volume()


# -- The steps ---------------------------------------------------------------------------------------------------------


def install_previous_release(cluster: Cluster, s3: SeaweedFS) -> Guest:
    """Follow the previous README.  Return the reader."""
    announce("the previous release")
    reader = cluster.power_on_fourth_host()
    reader.run(f"{GuideSteps.read().login}\nudevadm wait {cluster.data}")
    hosts = [*cluster.hosts, reader]
    readme = reader.run(f"cat {PREVIOUS}/README.md").replace(LUN, cluster.data)
    package, check, mkfs, key, fstab, mount, *archive = install_blocks(readme)
    on_all(hosts, lambda host: host.run(f"cd {PREVIOUS}; {package}"))
    cluster.check_fencing(check)
    create_key(key, hosts)
    cluster.create_volume(mkfs, fstab, mount)
    cluster.create_archive(s3.address, *archive)
    reader.run(f"echo '{fstab.replace(' 0 0', ',ro 0 0')}' >>/etc/fstab; {mount}; ls /mnt/shared")
    return reader


def upgrade(cluster: Cluster, host: Guest) -> None:
    """Upgrade a host while the other members write."""
    announce(f"the upgrade of {host}")
    with cluster.writing(*(other for other in cluster.hosts if other is not host)) as writers:
        for command in (STEPS.unmount, f"cd /packages; {STEPS.package}", STEPS.mount):
            host.run(command)
            go_on(writers)
        eventually("status shows all members", lambda: sum(bool(slot["rid"]) for slot in status(host)["slots"]) == 3)
        has_problems(host)
        go_on(writers)
    runs_the_new_version(host)
    with cluster.writing() as writers:
        go_on(writers)
    cluster.check_files()


def lead(cluster: Cluster, host: Guest) -> None:
    """Make a member the leader while all of them write."""
    announce(f"{host} as the leader")
    with cluster.writing() as writers:
        host.run(f"scoutfs member lead {cluster.hosts.index(host)} /mnt")
        go_on(writers)
    assert cluster.leader_first()[0] is host


def share_offline_files(cold: ColdFiles, *, old: Guest, new: Guest) -> None:
    """Let each version release and recall what the other has left, also if only a part was recalled."""
    announce("offline files of both versions")
    for creator in (old, new):
        name = f"large-{creator}"
        cold.create(creator, name, size=LARGE)
        cold.read_part(new, name)
        cold.release(old, name)
        cold.read_part(new, name)
        cold.read(old, name)
        cold.release(new, name)
        cold.read_part(new, name)
        cold.overwrite_part(old, name)
        cold.release(old, name)
        cold.read_part(new, name)
        cold.read(new, name)
    on_all((old, new), lambda host: host.run("scoutfs archive verify /mnt"))


def uses_the_key_file_and_the_intent_log(cluster: Cluster, reader: Guest) -> None:
    """Check that all hosts still have the key, and that every member writes records."""
    announce("the key and the intent log")
    for output in map(healthy_status, [reader, *cluster.hosts]):
        assert re.search(r"^ *Keys ", output, re.MULTILINE), output
        assert re.search(r"Intent log +on", output), output

    def records(host: Guest) -> int:
        return int(json.loads(host.run("cat /mnt/.scoutfs/metrics"))["commits"]["intent_log_records"])

    with cluster.writing(apart=True) as writers:
        before = {host: records(host) for host in cluster.hosts}
        eventually("all members write records", lambda: all(records(host) > before[host] for host in before))
        go_on(writers)


def replays_after_a_power_cut(cluster: Cluster, reader: Guest) -> bool:
    """Cut the power of all hosts, and check the synced files.  Return True if the leader has replayed a log."""
    announce("a power cut")
    with cluster.writing(apart=True) as writers:
        go_on(writers)
        on_all([*cluster.hosts, reader], Guest.power_off)
    cluster.power_on_fourth_host()
    cluster.boot(*cluster.hosts)
    cluster.check_files()
    return any("replayed the intent log" in log for log in cluster.run_on_all("journalctl -q -b -t scoutfs -o cat"))


def announce(step: str) -> None:
    """Print the name of the step that begins."""
    print(f"\n{time.strftime('%T')} {step}")


# -- The checks --------------------------------------------------------------------------------------------------------


def status(host: Guest) -> Any:
    """Return the status of the volume as a host reports it."""
    return json.loads(host.attempt("scoutfs status --json")[1])


def has_problems(host: Guest, *expected: str) -> None:
    """Wait until the status lists exactly these problems, each up to its first comma."""

    def matches() -> bool:
        found = [problem["text"] for problem in status(host)["problems"]]
        print(f"problems on {host}: {found}")
        return tuple(text.partition(",")[0] for text in found) == expected

    eventually(f"{host} reports {expected}", matches)


def healthy_status(host: Guest) -> str:
    """Wait until the status, which covers the archive, lists no problem, and return its text."""
    return host.run('until text=$(scoutfs status); do sleep 1; done; echo "$text"')


def runs_the_new_version(host: Guest) -> None:
    """Check that the new package is installed, and that no process has a file of the previous one mapped."""
    version = host.run("dpkg-deb --field /packages/*.deb Version").partition("-")[0]
    assert version != host.run(f"dpkg-deb --field {PREVIOUS}/*.deb Version").partition("-")[0]
    assert version in host.run("scoutfs --version").split()
    host.run("grep -q /usr/lib/scoutfs/ /proc/$(systemctl show --value -p MainPID scoutfs-archive)/maps")
    assert host.run("grep -ls '/usr/lib/scoutfs/.*(deleted)' /proc/*/maps || true") == ""


def is_an_ordinary_read_only_node(cluster: Cluster, reader: Guest, *, writer: Guest) -> None:
    """Check that the reader cannot write, but has a reservation key, and sees unsynced changes and file locks."""
    assert "Read-only file system" in reader.attempt("touch /mnt/shared/file")[1]
    cluster.has_keys_of([*cluster.hosts, reader])
    for text in ("one", "two"):
        writer.run(f"echo {text} >/mnt/news")
        assert reader.run("cat /mnt/news") == text
    holder = writer.run("exec 9</mnt/news; flock 9; setsid sleep infinity &>/dev/null & echo $!")
    assert reader.attempt("flock --shared --nonblock --conflict-exit-code 99 /mnt/news true")[0] == 99
    writer.run(f"kill {holder}")
    reader.run("flock --shared /mnt/news true")


class ColdFiles:
    """Files that are offline until a host reads them.  Their originals stay on the disk of the host that wrote them."""

    def __init__(self) -> None:
        self._creators: dict[str, Guest] = {}

    @property
    def names(self) -> list[str]:
        """Names of all files."""
        return list(self._creators)

    def create(self, host: Guest, *names: str, size: str = "256K") -> None:
        """Write files with random contents, and release them."""
        for name in names:
            host.run(f"head -c {size} /dev/urandom >/opt/{name}; sync /opt/{name}; cp /opt/{name} /mnt")
            self._creators[name] = host
        self.release(host, *names)

    def release(self, host: Guest, *names: str) -> None:
        """Make files offline."""
        states = host.run(f"cd /mnt; scoutfs archive release {' '.join(names)}; scoutfs archive ls {' '.join(names)}")
        assert [line.split()[0] for line in states.splitlines()] == ["offline"] * len(names)

    def read(self, host: Guest, *names: str) -> None:
        """Read files, and check their contents."""
        for name in names:
            assert host.run(f"md5sum </mnt/{name}") == self._creators[name].run(f"md5sum </opt/{name}")

    def read_on_each(self, hosts: list[Guest], prefix: str) -> None:
        """Let each host read the file PREFIX-HOST."""
        on_all(hosts, lambda host: self.read(host, f"{prefix}-{host}"))

    def read_part(self, host: Guest, name: str) -> None:
        """Check one block of a large offline file, and that this does not recall all of it."""
        read = f"dd if={name} skip={_PART_BLOCK} {_PART} | md5sum"
        assert host.run(f"cd /mnt; {read}") == self._creators[name].run(f"cd /opt; {read}")
        assert host.run(f"scoutfs archive ls /mnt/{name}").split()[0] == "partial"

    def overwrite_part(self, host: Guest, name: str) -> None:
        """Change that block, also in the original."""
        write = f"echo changed | dd of={name} seek={_PART_BLOCK} conv=notrunc,fsync {_PART}"
        host.run(f"cd /mnt; {write}")
        self._creators[name].run(f"cd /opt; {write}")
