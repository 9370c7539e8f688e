"""Decisions of the scripts that install, upgrade and remove a package.  `make test-deb` runs them with systemd."""

import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import pytest

SCRIPTS = Path(__file__).parents[1] / "scripts"
SERVICES = ("scoutfs-archive", "scoutfs-fenced", "scoutfs-metrics")

SYSTEMCTL = """#!/bin/sh
for unit; do :; done
case $1 in
    show) cat "$UNITS/$unit" ;;
    stop) echo inactive >"$UNITS/$unit" ;;
    start) [ ! -e "$UNITS/$unit.broken" ] && echo restarted >"$UNITS/$unit" ;;
esac
"""


class Host:
    """A host with an installation and a systemd of its own, both in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: list[subprocess.Popen[bytes]] = []
        (directory / "run/systemd/system").mkdir(parents=True)
        (directory / "systemctl").write_text(SYSTEMCTL)
        (directory / "systemctl").chmod(0o755)
        self.set_states("active", "active", "active")

    def set_states(self, *states: str) -> None:
        for service, state in zip(SERVICES, states, strict=True):
            (self.directory / f"{service}.service").write_text(state)

    def states(self) -> list[str]:
        return [(self.directory / f"{service}.service").read_text().strip() for service in SERVICES]

    def start(self, command: str) -> int:
        """Start an idle process with the command line of an installed program, and return its ID."""
        words = f"{self.directory}/lib/bin/python -I {command}"
        process = subprocess.Popen([words], executable="/bin/cat", stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.processes.append(process)
        assert process.stdin and process.stdout  # noqa: PT018
        os.write(process.stdin.fileno(), b"x")
        assert process.stdout.read(1) == b"x"  # /proc shows the command line only late in execve(2)
        return process.pid

    def run(self, script: str, action: str) -> subprocess.CompletedProcess[str]:
        """Run one of the Debian package's scripts, completed as by debhelper."""
        services = (SCRIPTS / "packages/services").read_text() + f"\nruntime={self.directory}/run\n"
        text = (SCRIPTS / f"packages/debian/scoutfs.{script}").read_text().replace("#SERVICES#", services)
        environment = {
            "PATH": f"{self.directory}:{os.defpath}",
            "UNITS": str(self.directory),
            "SCOUTFS_LIBRARY": f"{self.directory}/lib",
        }
        command = ["sh", "-c", text, script, action]
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    host = Host(tmp_path)
    yield host
    for process in host.processes:
        process.communicate()


def service_command(service: str) -> str:
    unit = (SCRIPTS / f"systemd/{service}.service").read_text()
    return unit.partition("ExecStart=")[2].splitlines()[0]


def test_upgrade_restarts_the_running_services(host: Host) -> None:
    for service in SERVICES:
        host.start(service_command(service))
    for script in "prerm", "preinst":
        done = host.run(script, "upgrade")
        assert (done.returncode, done.stderr) == (0, "")
    assert host.states() == ["inactive"] * 3
    assert host.run("postinst", "configure").returncode == 0
    assert host.states() == ["restarted"] * 3


@pytest.mark.parametrize("action", ["upgrade", "failed-upgrade", "remove"])
def test_refusal_names_each_mount_and_command_and_stops_nothing(host: Host, action: str) -> None:
    commands = (
        "/sbin/mount.scoutfs /dev/data /mnt/scoutfs-fenced -o rw",
        "/usr/sbin/fsck.scoutfs -y /dev/meta",
        "/usr/bin/scoutfs archive restore s3://bucket /mnt",
    )
    expected = {f"{host.start(command)} {command}" for command in commands}
    host.start(service_command("scoutfs-archive"))
    done = host.run("prerm", action)
    assert done.returncode == 1
    assert {line.strip() for line in done.stderr.splitlines()[1:-1]} == expected
    assert host.run("postinst", "abort-upgrade").returncode == 0
    assert host.states() == ["active"] * 3


def test_upgrade_leaves_stopped_services_stopped(host: Host) -> None:
    host.set_states("activating", "failed", "inactive")
    host.run("preinst", "upgrade")
    host.run("postinst", "configure")
    assert host.states() == ["restarted", "failed", "inactive"]
    host.set_states("inactive", "inactive", "inactive")
    host.run("preinst", "upgrade")
    host.run("postinst", "configure")
    assert host.states() == ["inactive"] * 3


def test_failed_unpacking_restarts_the_services(host: Host) -> None:
    host.run("preinst", "upgrade")
    host.run("postrm", "abort-upgrade")
    assert host.states() == ["restarted"] * 3


def test_interrupted_upgrade_restarts_the_services_when_it_is_repeated(host: Host) -> None:
    host.run("preinst", "upgrade")
    host.run("preinst", "upgrade")
    host.run("postinst", "configure")
    assert host.states() == ["restarted"] * 3


def test_service_that_fails_to_start_does_not_hold_up_the_others(host: Host) -> None:
    (host.directory / "scoutfs-archive.service.broken").touch()
    host.run("preinst", "upgrade")
    done = host.run("postinst", "configure")
    assert done.returncode == 0
    assert "scoutfs-archive.service did not start" in done.stderr
    assert host.states() == ["inactive", "restarted", "restarted"]


def test_removal_stops_the_services(host: Host) -> None:
    assert host.run("prerm", "remove").returncode == 0
    host.run("postrm", "remove")
    host.run("postinst", "configure")
    assert host.states() == ["inactive"] * 3


def make_rpm(directory: Path, python: str, missing: str) -> str:
    """Run `make rpm`'s script on a host like RHEL, whose `rpmbuild` prints its arguments.  Return the errors."""
    for tool in ("bash", "cat", "dirname", "grep", "mktemp", "rm", "sed", "tee"):
        (directory / tool).symlink_to(shutil.which(tool) or tool)
    programs = {
        "python3": "exit 1",
        "python3.15": "[ $1 = -c ] || echo /usr/bin/python3.15",
        "own-python": "[ $1 = -c ] || echo /opt/own/bin/python3.15",
        "rpm": f'case " {missing} " in *" $3 "*) exit 1 ;; esac',
        "rpmbuild": 'echo "$@"; exit 1',
    }
    for name, text in programs.items():
        (directory / name).write_text(f"#!/bin/sh\n{text}\n")
        (directory / name).chmod(0o755)
    environment = {"PATH": str(directory), "PYTHON": python}
    done = subprocess.run([SCRIPTS / "packages/rpm"], env=environment, capture_output=True, text=True, timeout=120)
    assert done.returncode == 1
    return done.stderr


def test_rpmbuild_gets_the_chosen_python(tmp_path: Path) -> None:
    expected = "--define python /usr/bin/python3.15 --define python_package python3.15"
    assert expected in make_rpm(tmp_path, "python3.15", "")


def test_an_rpm_needs_no_package_of_a_python_from_elsewhere(tmp_path: Path) -> None:
    expected = "--define python /opt/own/bin/python3.15 --define _topdir"
    assert expected in make_rpm(tmp_path, "own-python", "python3.15-devel")


def test_make_rpm_refuses_a_chosen_python_that_is_too_old(tmp_path: Path) -> None:
    assert make_rpm(tmp_path, "python3", "") == "rpm: PYTHON=python3 is not Python 3.15 or later\n"


def test_make_rpm_prints_the_command_for_missing_packages(tmp_path: Path) -> None:
    missing = "rpm-build python3.15-devel fuse3-devel"
    assert make_rpm(tmp_path, "python3.15", missing) == f"rpm: missing packages; as root: dnf install {missing}\n"


def installed_paths(prefix: str) -> list[str]:
    """Return all paths that `make install` writes, and the words "system" and "services" if it may change those."""
    script = """
        source scripts/install-paths
        printf '%s\\n' "${!links[@]}" "${completions[@]}" "$library" "$manuals" "$documents"
        printf '%s\\n' "$units" "$generator" "$udev_rule"
        if is_for_system; then echo system; fi
        if has_services; then echo services; fi
    """
    environment = {"PATH": os.defpath, "PREFIX": prefix, "HOME": "/users/me"}
    command = ["bash", "-euc", script]
    return subprocess.check_output(command, cwd=SCRIPTS.parent, env=environment, text=True, timeout=60).splitlines()


@pytest.mark.parametrize("prefix", ["/users/me/own", "/users/me/own/", "~/own"])
def test_a_chosen_prefix_gets_everything_and_the_system_nothing(prefix: str) -> None:
    paths = installed_paths(prefix)
    assert "/users/me/own/sbin/mount.fuseblk.scoutfs" in paths
    assert [path for path in paths if not path.startswith("/users/me/own/")] == []


@pytest.mark.parametrize("prefix", ["", "/usr/local/"])
def test_the_default_prefix_has_its_helpers_where_mount_finds_them(prefix: str) -> None:
    assert {"/sbin/mount.scoutfs", "/sbin/umount.fuse.scoutfs", "system", "services"} <= {*installed_paths(prefix)}


@pytest.mark.long
def test_a_bundled_python_runs_elsewhere_without_the_original(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "built"], check=True, timeout=120)
    subprocess.run([SCRIPTS / "bundle-python", tmp_path / "built"], check=True, timeout=240)
    bundle = (tmp_path / "built").rename(tmp_path / "moved")
    program = (
        "import ctypes, hashlib, sqlite3, ssl, sys, uuid, xml.parsers.expat\n"
        "print(sys.prefix, sys.base_prefix, *sys.path, *open('/proc/self/maps').read().split())"
    )
    used = subprocess.check_output([bundle / "bin/python", "-I", "-c", program], text=True, timeout=60).split()
    assert used[:2] == [str(bundle)] * 2
    # The libraries in /usr are the distribution's.
    original = sysconfig.get_path("stdlib") if sys.base_prefix == "/usr" else sys.base_prefix
    assert [path for path in used if path.startswith(os.path.realpath(original))] == []
