"""The generator for systemd, which makes a mount wait for its metadata device."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

GENERATOR = Path(__file__).parents[1] / "scripts/systemd/scoutfs-generator"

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
