"""The generator for systemd, and the fstab lines of the documents."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
GENERATOR = ROOT / "scripts/systemd/scoutfs-generator"
FSTAB_GENERATOR = Path("/lib/systemd/system-generators/systemd-fstab-generator")
LINES = {
    page.name: line
    for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("docs/man/*"))
    for line in re.findall(r"^ *(/dev/\S+ +/\S* +scoutfs +\S+ +0 0)$", page.read_text(), re.MULTILINE)
}

FSTAB = r"""
/dev/a /mnt/my\040files scoutfs _netdev,x-systemd.device-timeout=600,metadev_path=/dev/disk/by-id/wwn-1 0 0
/dev/b /b fuse.scoutfs metadev_path=/dev/c 0 0
/dev/d /d scoutfs x-systemd.device-timeout=1 0 0
/image /e scoutfs metadev_path=/meta 0 0
/dev/f /f ext4 metadev_path=/dev/g 0 0
"""


@pytest.mark.skipif(not shutil.which("systemd-escape"), reason="needs systemd")
def test_a_metadata_device_is_awaited_as_long_as_the_data_device(tmp_path: Path) -> None:
    (tmp_path / "fstab").write_text(FSTAB)
    subprocess.run([GENERATOR, tmp_path], env=os.environ | {"SYSTEMD_FSTAB": str(tmp_path / "fstab")}, check=True)
    device = r"dev-disk-by\x2did-wwn\x2d1.device"
    assert {path.parent.name: path.read_text().split() for path in tmp_path.glob("*/*.conf")} == {
        r"mnt-my\x20files.mount.d": ["[Unit]", f"Requires={device}", f"After={device}"],
        f"{device}.d": ["[Unit]", "JobRunningTimeoutSec=600"],
        "b.mount.d": ["[Unit]", "Requires=dev-c.device", "After=dev-c.device"],
    }


def test_all_pages_with_an_fstab_line_are_checked() -> None:
    assert LINES.keys() >= {"README.md", "iscsi-cluster.md", "proxmox.md", "virtual-machines.md", "mount.scoutfs.8"}


@pytest.mark.parametrize("page", sorted(LINES))
def test_no_fstab_line_makes_the_boot_depend_on_the_volume(page: str) -> None:
    assert "nofail" in LINES[page].split()[3].split(",")


@pytest.mark.skipif(not FSTAB_GENERATOR.exists(), reason="needs systemd")
@pytest.mark.parametrize("page", sorted(LINES))
def test_a_missing_device_delays_logins_only_for_a_while_and_is_mounted_later(tmp_path: Path, page: str) -> None:
    """Logins start after remote-fs.target."""
    (tmp_path / "fstab").write_text(f"{LINES[page]}\n")
    units = tmp_path / "units"
    units.mkdir()
    environment = os.environ | {"SYSTEMD_FSTAB": str(tmp_path / "fstab"), "SYSTEMD_PROC_CMDLINE": ""}
    for generator in (FSTAB_GENERATOR, GENERATOR):
        subprocess.run([generator, units, units, units], env=environment, check=True)
    [mount], [waiter] = units.glob("*.mount"), units.glob("*.target")
    assert "Before=remote-fs.target" not in mount.read_text()
    assert {path.resolve() for path in units.glob("remote-fs.target.*/*")} == {mount, waiter}
    assert not (units / "remote-fs.target.requires").exists()
    assert {f"After={mount.name}", "Before=remote-fs.target", "JobTimeoutSec=90"} <= set(waiter.read_text().split())
    assert f"Upholds={waiter.name}" in (units / f"{mount.name}.d/scoutfs-wait.conf").read_text()
    timeouts = ["".join(path.read_text() for path in folder.iterdir()) for folder in units.glob("*.device.d")]
    assert len(timeouts) == LINES[page].count("/dev/")
    assert all("JobRunningTimeoutSec=infinity" in text for text in timeouts)


def test_no_unit_that_waits_for_a_device_comes_before_logins() -> None:
    for unit in (ROOT / "scripts/systemd").glob("*.service"):
        text = unit.read_text()
        assert not (re.search(r"^After=.*\.device", text, re.MULTILINE) and "\nBefore=" in text), unit.name
