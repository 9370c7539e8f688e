"""Tests of the example of a fence command, with replacements for the agents."""

import os
import subprocess
import sysconfig
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "scripts" / "systemd" / "fence-agent"
pytestmark = pytest.mark.long

RID = "c9e76d255f984b63"
TABLE = """\
# hosts
10.0.0.1 fence_power ip=10.1.0.1 username=admin
10.0.0.2 fence_power ip=broken
10.0.0.2 fence_scsi key=a2 devices=/dev/meta,/dev/data
10.0.0.3 fence_power ip=broken3
10.0.0.5 ssh User=fence
10.0.0.5 fence_power ip=10.1.0.5
10.0.0.6 ssh
10.0.0.6 fence_power ip=broken6
"""


@pytest.fixture
def host(tmp_path: Path) -> Path:
    (tmp_path / "table").write_text(TABLE)
    for name in ("fence_power", "fence_scsi"):
        command(tmp_path, name, f'! tee -a "{tmp_path}/input" | grep broken')
    command(tmp_path, "sg_persist", 'echo "  scope: LU_SCOPE,  type: Write Exclusive, registrants only"')
    return tmp_path


@pytest.fixture
def remote(host: Path) -> Path:
    """Return the root directory of the host that ssh reaches.  It has no mounts."""
    root = host / "remote"
    (root / "sys/fs").mkdir(parents=True)
    command(host, "ssh", f'echo "$@" >"{host}/arguments"; sed -E "s,/(sys|run)/,{root}&,g" | "${{@: -1}}"')
    return root


def mount_with_module(remote: Path, rid: str) -> Path:
    directory = remote / f"sys/fs/scoutfs/f.012345.r.{rid[:6]}"
    directory.mkdir(parents=True)
    (directory / "rid").write_text(f"{rid}\n")
    return directory


def command(directory: Path, name: str, body: str) -> None:
    (directory / name).write_text(f"#!/bin/bash\n{body}\n")
    (directory / name).chmod(0o755)


def fence(host: Path, address: str) -> subprocess.CompletedProcess[str]:
    environment = {
        "PATH": f"{host}:{sysconfig.get_path('scripts')}:{os.environ['PATH']}",
        "SCOUTFS_FENCED_REQ_RID": RID,
    }
    return subprocess.run(
        [SCRIPT, host / "table"],
        env={**environment, "SCOUTFS_FENCED_REQ_IP": address},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def test_an_agent_gets_its_options(host: Path) -> None:
    done = fence(host, "10.0.0.1")
    assert done.returncode == 0
    assert done.stderr == f"fence-agent: rid {RID} at 10.0.0.1: fenced by fence_power\n"
    assert (host / "input").read_text() == "".join(
        f"action={action}\nip=10.1.0.1\nusername=admin\n" for action in ("metadata", "off", "status")
    )


def test_the_next_agent_of_a_host_is_tried(host: Path) -> None:
    done = fence(host, "10.0.0.2")
    assert done.returncode == 0
    assert "fence_power failed" in done.stderr
    assert "fenced by fence_scsi" in done.stderr


def test_a_removed_key_is_not_enough_without_a_reservation(host: Path) -> None:
    """fence_scsi also succeeds if the host never had a key, and can write."""
    command(host, "sg_persist", 'echo "  PR generation=0x1, there is NO reservation held"')
    done = fence(host, "10.0.0.2")
    assert done.returncode == 1
    assert "/dev/meta has no reservation: every host can write to it" in done.stderr


@pytest.mark.parametrize(("address", "reason"), [("10.0.0.3", "fence_power failed"), ("10.0.0.4", "not in")])
def test_a_host_that_is_not_fenced_is_an_error(host: Path, address: str, reason: str) -> None:
    done = fence(host, address)
    assert done.returncode == 1
    assert reason in done.stderr


@pytest.mark.parametrize("rids", [[], ["0123456789abcdef"], [RID[:6] + "0" * 10, "0123456789abcdef"]])
def test_a_module_host_that_has_rebooted_stays_on(host: Path, remote: Path, rids: list[str]) -> None:
    for rid in rids:
        mount_with_module(remote, rid)
    done = fence(host, "10.0.0.5")
    assert done.returncode == 0
    assert done.stderr.endswith("the host no longer has this mount\n")
    assert not (host / "input").exists()
    arguments = (host / "arguments").read_text()
    assert "-o StrictHostKeyChecking=yes -o User=fence 10.0.0.5" in arguments


@pytest.mark.parametrize(
    "doubt", ["same rid", "unreadable rid", "node of ours", "no sysfs", "unreachable", "other command", "silent"]
)
def test_a_module_host_is_switched_off_unless_its_mount_is_proved_gone(host: Path, remote: Path, doubt: str) -> None:
    other = mount_with_module(remote, "0123456789abcdef")
    match doubt:
        case "same rid":
            mount_with_module(remote, RID)
        case "unreadable rid":
            (other / "rid").unlink()
        case "node of ours":
            (remote / "run/scoutfs").mkdir(parents=True)
            (remote / f"run/scoutfs/f.012345.r.{RID[:6]}").symlink_to("/nowhere")
        case "no sysfs":
            (remote / "sys").rename(remote / "hidden")
        case _:
            command(host, "ssh", {"unreachable": "exit 255", "other command": "true", "silent": "exec sleep 50"}[doubt])
    assert fence(host, "10.0.0.5").stderr.endswith("fenced by fence_power\n")


def test_a_mount_that_still_exists_is_not_reported_as_fenced(host: Path, remote: Path) -> None:
    mount_with_module(remote, RID)
    assert fence(host, "10.0.0.6").returncode == 1
