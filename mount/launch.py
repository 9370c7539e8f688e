"""Entry points of the `mount.scoutfs` and `umount.scoutfs` commands.  See `scoutfs.launch`."""

from scoutfs.launch import start


def mount() -> int:
    """Run `mount.scoutfs`."""
    return start("scoutfs.mount.commands.mount")


def umount() -> int:
    """Run `umount.scoutfs`."""
    return start("scoutfs.mount.commands.umount")
