"""Handlers of a read-only mount, called through the dispatcher."""

from __future__ import annotations

from typing import Any

from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.fuse.root import read_root
from scoutfs.mount.readonly.files import ReadOnlyFiles
from scoutfs.mount.readonly.volume_reader import VolumeReader
from scoutfs.mount.session.dispatch import Operations, RequestErrors
from scoutfs.storage.volume import Volume
from tests.mount.requests import Requests


def read_only_operations(volume: Volume, source: Any, tree: Any, statfs: Any, log: Any, **how: Any) -> Requests:
    """Return the handlers for `volume`, with roots from `source`."""
    errors, root = RequestErrors(log), read_root(volume)
    reader = VolumeReader(volume, source, log)
    files = ReadOnlyFiles(reader, root, log, errors.damaged, Notifications(None), acl=how.get("acl", True))
    return Requests(lambda fd: Operations(fd, files, tree, statfs, errors, log, root_ctime=root.inode.ctime, **how))
