"""The udev rule for LABEL= and UUID=, as udev itself evaluates it.  `tests/hosts` also boots with it."""

import json
import os
import shutil
import subprocess
import sysconfig
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.mounted.cluster import Cluster

RULE = Path(__file__).parents[2] / "scripts/systemd/61-scoutfs.rules"
SKIPS_PROGRAMS = 256
"""Version from which `udevadm test` runs no program of a rule."""


def udevadm(*words: str) -> str:
    return subprocess.run(["udevadm", *words], capture_output=True, text=True, check=True, timeout=120).stdout


@pytest.fixture(autouse=True)
def _needs_udev() -> None:
    if not shutil.which("udevadm") or int(udevadm("--version").split()[0]) >= SKIPS_PROGRAMS:
        pytest.skip(f"needs udevadm of systemd before {SKIPS_PROGRAMS}")


def evaluate(device: str) -> tuple[str, set[str]]:
    """Return the type and the links that the rule gives a device.  What udev stores about it is removed again."""
    name, number = Path(device).name, os.stat(device).st_rdev
    text = RULE.read_text().replace("/usr/local/bin", sysconfig.get_path("scripts"))
    rule = Path(f"/run/udev/rules.d/61-scoutfs-test-{name}.rules")
    rule.parent.mkdir(parents=True, exist_ok=True)
    with ExitStack() as undo:
        undo.callback(rule.unlink)
        rule.write_text(f'KERNEL!="{name}", GOTO="scoutfs_end"\n{text}')
        undo.callback(Path(f"/run/udev/data/b{os.major(number)}:{os.minor(number)}").unlink, missing_ok=True)
        output = udevadm("test", f"/sys/class/block/{name}")
        found = dict(line.split("=", 1) for line in output.splitlines() if "=" in line)
        links = found.get("DEVLINKS", "").split()
        for link in links:
            Path(link).unlink(missing_ok=True)
    kinds = "by-label/", "by-uuid/", "scoutfs-meta/"
    links = [link.removeprefix("/dev/disk/") for link in links]
    return found.get("ID_FS_TYPE", ""), {link for link in links if link.startswith(kinds)}


@pytest.mark.parametrize("devices", [1, 2])
def test_label_and_uuid_lead_to_the_device_that_is_mounted(cluster: Cluster, devices: int):
    images = [cluster.image(f"{number}.img", 4 << 30) for number in range(devices)]
    slot = f"0,{cluster.slot_addresses(1)[0]}"
    cluster.run("mkfs.scoutfs", "-A", "-L", f"my media{devices}", "-Q", slot, *map(str, images))
    uuid = json.loads(cluster.run("scoutfs", "label", "--json", str(images[0])).stdout)["uuid"]
    label = f"my\\x20media{devices}"
    found = [evaluate(cluster.loop(image)) for image in images]
    assert found[-1][1] == {f"by-label/{label}", f"by-uuid/{uuid}"}
    if devices == 2:
        assert [kind for kind, _ in found] == ["scoutfs_meta", "scoutfs_data"]
        assert {f"scoutfs-meta/{label}", f"scoutfs-meta/{uuid}"} <= found[0][1]


def test_another_device_gets_no_type_and_no_link(cluster: Cluster):
    assert evaluate(cluster.loop(cluster.image("empty.img", 1 << 20))) == ("", set())
