"""mount.scoutfs as before Linux 6.18: it gets no SYNCFS request, so a sync reaches it only through its sync page."""

import errno

from scoutfs.mount.commands import mount
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.host import fuseblk
from scoutfs.mount.session.dispatch import Operations


def main() -> int:
    fuseblk.SYNCFS_RELEASE = (999, 0)
    Operations.syncfs = _refuse
    return mount.main()


async def _refuse(operations: Operations, request: Request) -> None:
    raise OSError(errno.ENOSYS, "Linux ignores this error, and sends no further request")
