"""The guide's way to more metadata for a volume on one device."""

import os

from tests.guides import commands_under
from tests.mounted.cluster import Cluster, Volume, wait_until


def test_a_volume_on_one_device_gets_more_metadata_by_moving_to_two(cluster: Cluster) -> None:
    images = {name: cluster.image(name, mib << 20) for name, mib in (("lun", 144), ("meta", 1024), ("data", 144))}
    volume = Volume(str(images["lun"]), cluster.slot_addresses(1))
    cluster.run("mkfs.scoutfs", "-A", "--metadata-size=128M", "-Q", f"0,{volume.slots[0]}", volume.device)
    directory = cluster.mount(volume, 0, "wait=30").directory
    (directory / "file").write_text("contents")
    files = os.statvfs(directory).f_ffree
    refusal = cluster.run("scoutfs", "resize-devices", "-m", "130M", str(directory), check=False)
    assert "on one device, the metadata cannot grow" in refusal.stderr

    script = "\n".join(commands_under("how-to/space.md", "Move from one device to two"))
    script = script.replace("/dev/", f"{cluster.directory}/").replace(" /mnt", f" {directory}")
    # The helper of umount(8) is not installed, and the new images already read as zeros.
    cluster.run("sh", "-ec", script.replace("umount ", "umount.scoutfs ").replace("conv=", "conv=sparse,"))
    assert (directory / "file").read_text() == "contents"
    wait_until(lambda: os.statvfs(directory).f_ffree > 3 * files, "the new size")
