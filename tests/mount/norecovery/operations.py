"""Handlers of a read-only mount, called through the dispatcher."""

from collections.abc import Callable
from typing import Any

from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.fuse.root import read_root
from scoutfs.mount.norecovery.files import NoRecoveryFiles
from scoutfs.mount.session.dispatch import Operations, RequestErrors, UnansweredRequests
from scoutfs.mount.session.inflight import InflightRequests
from scoutfs.mount.volume_reader import VolumeReader
from scoutfs.storage.volume import Volume
from tests.mount.requests import Requests


def read_only_operations(
    volume: Volume,
    source: Any,
    tree: Any,
    statfs: Any,
    log: Any,
    connection_lost: Callable[[], bool] = lambda: False,
    **how: Any,
) -> Requests:
    """Return the handlers for `volume`, with roots from `source`."""
    errors, root = RequestErrors(log), read_root(volume)
    reader = VolumeReader(volume, source, log)
    files = NoRecoveryFiles(reader, root, log, errors.damaged, Notifications(None), acl=how.get("acl", True))

    def connect(fd: int) -> Operations:
        unanswered = UnansweredRequests(fd, InflightRequests(log, connection_lost=connection_lost))
        return Operations(
            fd, files, tree, statfs, errors, log, root_ctime=root.inode.ctime, unanswered=unanswered, **how
        )

    return Requests(connect)
