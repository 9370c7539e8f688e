"""Project quota limits and usage for statfs(2), which must not block while the cluster has no leader."""

import time
from contextlib import suppress

import trio

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.inode_item import read_inode_item
from scoutfs.files.quota import remember_rules
from scoutfs.files.quota_ledger import Account
from scoutfs.files.store import QUOTA_READ_LOCK, read_lock
from scoutfs.format.superblock import ROOT_INO
from scoutfs.mount.control.tree import FIRST_INO

FRESH = 1.0
"""Seconds for which a recount of a project's usage is reused."""
PATIENCE = 2.0
"""Seconds for which statfs(2) waits for locks and a recount before it answers with the last known figures."""
INODES_MAX = 4096
"""Maximum number of inodes whose last known project is remembered."""


class ProjectSpace:
    """Lookup of the project quota account that `df` shows for an inode."""

    def __init__(self, client: VolumeClient) -> None:
        self._client = client
        self._projects: dict[int, int] = {}
        """Last known project ID by inode number, for use while the inode's lock is unavailable."""

    async def account(self, ino: int) -> Account | None:
        """Return the account of an inode's project, or None if the project has no limit or the inode is the root."""
        client = self._client
        if ino == ROOT_INO or ino >= FIRST_INO:
            return None
        timeout = PATIENCE if client.client.connected else 0
        with trio.move_on_after(timeout), suppress(ScoutfsError):
            await self._refresh(ino)
        return client.quotas.ledger.of_project(self._projects.get(ino, 0))

    async def _refresh(self, ino: int) -> None:
        """Read the project of an inode, and recount that project's usage if the figures are older than `FRESH`."""
        client = self._client
        quotas = client.quotas
        if client.fmt_vers >= 2 and quotas.rules() is None:
            await client.ask(QUOTA_READ_LOCK, remember_rules, quotas)
        if not quotas.ledger.has_projects:
            return
        inode = await client.ask(read_lock(ino), read_inode_item, ino, client.fmt_vers)
        if inode is None:
            return
        self._projects.pop(ino, None)
        self._projects[ino] = inode.proj
        if len(self._projects) > INODES_MAX:
            del self._projects[next(iter(self._projects))]
        account = quotas.ledger.of_project(inode.proj)
        if account is not None and time.monotonic() - account.counted_at > FRESH:
            await client.recounts.commit(account)
            await client.recounts.refresh(account)
