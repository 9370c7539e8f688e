"""Credentials of the process that requested an operation."""

from __future__ import annotations

from collections.abc import Container
from enum import IntFlag
from typing import NamedTuple, Protocol


class Capability(IntFlag):
    """Capabilities of a process that file operations check, see capabilities(7)."""

    CHOWN = 1
    FOWNER = 2
    FSETID = 4
    SYS_ADMIN = 8
    DAC_OVERRIDE = 16
    DAC_READ_SEARCH = 32


ALL_CAPABILITIES = ~Capability(0)


class Capabilities(Protocol):
    """Capabilities of a process: a `Capability`, or an object that looks them up when it is asked."""

    def __contains__(self, capability: Capability, /) -> bool: ...
    def __and__(self, capabilities: Capability, /) -> Capability: ...


class Caller(NamedTuple):
    """Credentials of a process.  To look up groups or capabilities may be slow: ask only if the outcome depends on it.

    uid: owner of new files
    gid: group of new files
    groups: all groups, the effective one included
    mapped_groups: groups on which CAP_FSETID counts though the process has it only in another user namespace
    """

    uid: int
    gid: int
    groups: Container[int]
    capabilities: Capabilities
    mapped_groups: tuple[range, ...] = ()

    def owns(self, uid: int) -> bool:
        """Return True if the process has the rights of the owner `uid`."""
        return self.uid == uid or Capability.FOWNER in self.capabilities

    def may_set_group_id(self, gid: int) -> bool:
        """Return True if the process may set S_ISGID on files of group `gid`."""
        if gid in self.groups or Capability.FSETID in self.capabilities:
            return True
        return any(gid in mapped for mapped in self.mapped_groups)


ROOT = Caller(0, 0, frozenset({0}), ALL_CAPABILITIES)
