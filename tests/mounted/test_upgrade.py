"""Rolling upgrade: mounts of the previous release beside those of this one (spec 07 §1).  Only in `make soak`."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from scoutfs.host.waiting import within
from tests.budget import soak
from tests.mounted.cluster import BIN, wait_until
from tests.mounted.hosts import Hosts

pytestmark = [soak, pytest.mark.only_soak]  # it builds an earlier version

EARLIER = "4dc9c849"
"""Last commit of the previous release, 0.4.0."""

MEMBERS, CLIENT = (0, 1, 2), 3
STEP_TIMEOUT = 60.0

WRITER = """
import itertools, os, pathlib, sys
directory, acknowledged = map(pathlib.Path, sys.argv[1:])
with open(acknowledged, "a", buffering=1) as log:
    for number in itertools.count():
        if acknowledged.with_suffix(".stop").exists():
            break
        name = f"{acknowledged.name}-{number}"
        with open(directory / f"{name}.new", "wb") as file:
            file.write(name.encode() * 1000)
        with open(directory / "shared", "a") as shared:
            shared.write(f"{name}\\n")
        os.rename(directory / f"{name}.new", directory / name)
        with open(directory / f"{name}.gone", "wb") as file:
            os.unlink(file.name)
            os.fsync(file.fileno())
        log.write(f"{name}\\n")
"""
"""Creates, renames and deletes files in one directory, appends to one file, and then logs the name of the new file."""


@pytest.fixture(scope="module")
def earlier(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Directory of the commands of the earlier version, built from the history."""
    source = tmp_path_factory.mktemp("earlier")
    archive = subprocess.run(
        ["git", "archive", EARLIER], cwd=Path(__file__).parents[2], capture_output=True, timeout=60
    )
    assert archive.returncode == 0, f"this test needs a clone with the commit {EARLIER}: {archive.stderr.decode()}"
    subprocess.run(["tar", "x"], cwd=source, input=archive.stdout, check=True, timeout=60)
    subprocess.run(
        ["make", "setup", f"PYTHON={os.path.realpath(sys.executable)}"], cwd=source, check=True, timeout=1800
    )
    return source / ".venv" / "bin"


class Upgrade:
    """Hosts with a writer on each mount.

    versions: directory of the commands that each host uses
    """

    def __init__(self, hosts: Hosts, earlier: Path) -> None:
        self.hosts = hosts
        self.versions: dict[int, Path] = {}
        self._writers: dict[int, subprocess.Popen[str]] = {}
        self._logs: list[tuple[int, Path]] = []
        for nr in (*MEMBERS, CLIENT):
            self._use(nr, earlier)
        volume = hosts.volumes[0]
        slots = [word for nr, address in volume.slots.items() for word in ("-Q", f"{nr},{address}")]
        hosts.clusters[0].run("mkfs.scoutfs", "-f", "-A", *slots, str(volume.metadev), volume.device)
        for nr in hosts.start():
            self._start_writer(nr)
        self._check_progress()

    def replace(self, nr: int, version: Path) -> None:
        """Unmount a host, and mount it with `version`; the others write during all that."""
        self._stop_writer(nr)
        self.hosts.mounts[nr].umount(timeout=STEP_TIMEOUT)
        self._check_progress()
        self._use(nr, version)
        self.hosts.mount(nr, f"wait={STEP_TIMEOUT:.0f}")
        libraries = "".join(Path(f"/proc/{pid}/maps").read_text() for pid in self.hosts.mounts[nr].pids.values())
        assert f"{version.parent}/lib" in libraries, "the mount runs another version"
        self._start_writer(nr)
        self._check_progress()
        self._check_files(nr)

    def let_lead(self, version: Path) -> int:
        """Mount the leader again until a member of `version` leads; return that one."""
        for _ in range(30):
            leader = self.hosts.await_leader(*MEMBERS)
            if self.versions[leader] == version:
                return leader
            self.replace(leader, self.versions[leader])
        raise AssertionError(f"no member of {version} is elected")

    def finish(self) -> None:
        """Unmount all hosts, and check the files and the volume."""
        hosts = self.hosts
        for nr in list(self._writers):
            self._stop_writer(nr)
        for nr in hosts.mounts:
            self._check_files(nr)
        for nr in (CLIENT, *MEMBERS):
            hosts.mounts[nr].umount(timeout=STEP_TIMEOUT)
        assert hosts.fenced() == []
        assert not any("fencing" in hosts.log_file(nr).read_text() for nr in hosts.mounts)
        hosts.clusters[0].assert_all_have_left(hosts.volume)
        hosts.clusters[0].run("fsck.scoutfs", *map(str, hosts.images))

    def _use(self, nr: int, version: Path) -> None:
        self.versions[nr], cluster = version, self.hosts.clusters[nr]
        cluster.environment["PATH"] = f"{version}:{cluster.environment['PATH']}"
        cluster.network = ""  # forks of the warm server would run this version

    def _start_writer(self, nr: int) -> None:
        log = self.hosts.directory / f"writer{len(self._logs)}"
        log.touch()
        self._logs.append((nr, log))
        directory = self.hosts.mounts[nr].directory
        self._writers[nr] = self.hosts.clusters[nr].start(sys.executable, "-c", WRITER, str(directory), str(log))

    def _stop_writer(self, nr: int) -> None:
        dict(self._logs)[nr].with_suffix(".stop").touch()
        writer = self._writers.pop(nr)
        _, errors = writer.communicate(timeout=STEP_TIMEOUT)
        assert writer.returncode == 0, errors

    def _check_progress(self) -> None:
        def counts() -> list[int]:
            for writer in self._writers.values():
                assert writer.poll() is None, writer.communicate()
            return [len(dict(self._logs)[nr].read_text().split()) for nr in self._writers]

        before = counts()
        wait_until(lambda: all(now >= then + 3 for now, then in zip(counts(), before)), "progress of all", STEP_TIMEOUT)

    def _check_files(self, nr: int) -> None:
        """Check all acknowledged writes on a host; only the last ones of each writer while writers take the locks."""
        directory, first = self.hosts.mounts[nr].directory, -3 if self._writers else 0
        names = [name for _, log in self._logs for name in log.read_text().split()[first:]]

        def wrong() -> str:
            appended = (directory / "shared").read_text().split()
            return " ".join(
                name
                for name in names
                if (directory / name).read_bytes() != name.encode() * 1000 or appended.count(name) != 1
            )

        assert within(5 * STEP_TIMEOUT, wrong) == ""


@pytest.mark.parametrize("leading", ["earlier", "present"])
def test_all_nodes_are_replaced_under_load(make_hosts: Callable[..., Hosts], earlier: Path, leading: str):
    leads, follows = (earlier, BIN) if leading == "earlier" else (BIN, earlier)
    upgrade = Upgrade(make_hosts("hosts", len(MEMBERS), 1, options=()), earlier)
    upgrade.replace(MEMBERS[0], BIN)
    upgrade.let_lead(follows)
    leader = upgrade.let_lead(leads)
    for nr in sorted((*MEMBERS, CLIENT), key=lambda nr: nr == leader):
        if upgrade.versions[nr] == earlier:
            assert upgrade.hosts.mounts[leader].is_leader
            upgrade.replace(nr, BIN)
    upgrade.finish()
