"""A request of a program: checked arguments, and the permissions of its caller (spec 06 §6, §11.3)."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Protocol

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.acl import Access, permits
from scoutfs.files.caller import Caller, Capability
from scoutfs.files.errors import NotFound, NotPermitted, Refused
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.items import NUMBER_MAX, Items
from scoutfs.files.namespace.links import links
from scoutfs.files.store import LockRequest
from scoutfs.format.checksum import Buffer
from scoutfs.format.net import Command
from scoutfs.format.payloads import NetSeq, parse_payload
from scoutfs.format.superblock import ROOT_INO
from scoutfs.metadata.free_space import Statfs
from scoutfs.mount.readwrite.lookup import read_lock
from scoutfs.mount.readwrite.runner import OperationRunner

Answer = Mapping[str, Any]
"""Fields of a reply."""

PARENTS_MAX = 4096
"""Maximum depth of directories that is followed: more than any path can have."""


class Cluster(Protocol):
    """Identity of a mount, and its requests to the server."""

    @property
    def fsid(self) -> int: ...
    @property
    def rid(self) -> int: ...

    async def ask(self, command: Command, payload: bytes = b"") -> bytes:
        """Return the payload of the server's response; waits without a timeout."""

    async def statfs(self) -> Statfs:
        """Return the free space."""


class Call:
    """A request on the socket, with the JSON object `fields`; `more` sends a partial reply before the last one."""

    def __init__(
        self,
        runner: OperationRunner | None,
        cluster: Cluster,
        caller: Callable[[], Caller],
        fields: Mapping[str, Any],
        payload: Buffer,
        more: Callable[[Answer], Awaitable[None]],
    ) -> None:
        self._runner, self.cluster = runner, cluster
        self._caller, self.payload, self.more = caller, payload, more
        self._fields = fields

    @property
    def caller(self) -> Caller:
        """Credentials of the caller.  Raises NotPermitted if they cannot be found."""
        return self._caller()

    @property
    def runner(self) -> OperationRunner:
        """Runner for changes.  Raises ScoutfsError (EROFS) on a read-only mount."""
        if self._runner is None:
            raise ScoutfsError("the volume is mounted read-only", errno.EROFS)
        return self._runner

    @property
    def client(self) -> VolumeClient:
        """Client of the volume.  Raises as `runner` does."""
        return self.runner.client

    @property
    def fmt_vers(self) -> int:
        """Format version of the volume."""
        return self.client.fmt_vers

    @property
    def identity(self) -> tuple[int, int]:
        """The fsid of the volume, and the rid of the mount."""
        return self.cluster.fsid, self.cluster.rid

    async def last_seq(self) -> int:
        """Return the seq up to which all transactions are committed."""
        return int(parse_payload(NetSeq, await self.cluster.ask(Command.GET_LAST_SEQ), "GET_LAST_SEQ").seq)

    # -- arguments -----------------------------------------------------------------------------------------------------

    def has(self, name: str) -> bool:
        """Return True if an argument was given."""
        return self._fields.get(name) is not None

    def number(self, name: str, default: int | None = None, *, least: int = 0, most: int = NUMBER_MAX) -> int:
        """Return a number.  Raises Refused if it is not a number, out of range, or missing without a default."""
        value = self._fields.get(name, default)
        if not isinstance(value, int) or isinstance(value, bool) or not least <= value <= most:
            raise Refused(f"'{name}' is not a number from {least} to {most}")
        return value

    def optional(self, name: str) -> int | None:
        """Return a number, None if it was not given.  Raises Refused."""
        return self.number(name) if self.has(name) else None

    def flag(self, name: str) -> bool:
        """Return a boolean, False if it was not given.  Raises Refused."""
        value = self._fields.get(name, False)
        if not isinstance(value, bool):
            raise Refused(f"'{name}' is not true or false")
        return value

    def text(self, name: str) -> str:
        """Return a string.  Raises Refused."""
        value = self._fields.get(name)
        if not isinstance(value, str):
            raise Refused(f"'{name}' is not a string")
        return value

    # -- permissions ---------------------------------------------------------------------------------------------------

    def need_administrator(self, instead: Capability = Capability.SYS_ADMIN) -> None:
        """Raise NotPermitted unless the caller has CAP_SYS_ADMIN, or the capability `instead`."""
        if not self.caller.capabilities & (Capability.SYS_ADMIN | instead):
            raise NotPermitted("this request needs CAP_SYS_ADMIN")

    async def inode(self, ino: int, want: int = 0) -> InodeItem:
        """Return an inode that the caller could open by one of its paths, with the `Access` bits in `want`.

        Raises NotFound, and NotPermitted if the caller could not.
        """
        inode, allowed = await self._permitted(ino, want)
        if self.caller.capabilities & Capability.SYS_ADMIN:
            return inode
        if not allowed or not await self._is_reachable(ino):
            raise NotPermitted(f"inode {ino}: permission denied")
        return inode

    async def _is_reachable(self, ino: int) -> bool:
        """Return True if the caller may traverse all directories of a path to an inode."""
        for dir_ino in await self._directories(ino):
            if await self._may_traverse(dir_ino):
                return True
        return False

    async def _may_traverse(self, dir_ino: int) -> bool:
        for _ in range(PARENTS_MAX):
            _, allowed = await self._permitted(dir_ino, Access.EXECUTE)
            if not allowed or dir_ino == ROOT_INO:
                return allowed
            above = await self._directories(dir_ino)
            if not above:
                break
            dir_ino = above[0]
        return False

    def _permitted(self, ino: int, want: int) -> Awaitable[tuple[InodeItem, bool]]:
        return self.ask(ino, self._read_permitted, ino, want)

    async def _directories(self, ino: int) -> tuple[int, ...]:
        return await self.ask(ino, _directories_of, ino)

    def ask(self, ino: int, question: Callable[..., Any], *arguments: Any) -> Awaitable[Any]:
        """Return `question(items, *arguments)` under the read lock of an inode."""
        return self.ask_under(read_lock(ino), question, *arguments)

    def ask_under(self, lock: LockRequest, question: Callable[..., Any], *arguments: Any) -> Awaitable[Any]:
        """Return `question(items, *arguments)` under a lock."""
        return self.client.ask(lock, question, *arguments)

    def _read_permitted(self, items: Items, ino: int, want: int) -> tuple[InodeItem, bool]:
        inode = read_inode_item(items, ino, self.fmt_vers)
        if inode is None:
            raise NotFound(f"inode {ino} does not exist")
        return inode, not want or permits(items, inode, want, self.caller)


def _directories_of(items: Items, ino: int) -> tuple[int, ...]:
    return tuple(dict.fromkeys(link.dir_ino for link in links(items, ino)))
