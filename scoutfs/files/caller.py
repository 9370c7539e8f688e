"""Credentials of the process that requested an operation."""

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
    """Capabilities of a process: either `Capability` flags, or an object that looks them up lazily."""

    def __contains__(self, capability: Capability, /) -> bool: ...
    def __and__(self, capabilities: Capability, /) -> Capability: ...


class Caller(NamedTuple):
    """Credentials of a process.  Groups and capabilities may be slow to look up, so test them only when necessary.

    uid: owner of new files
    gid: group of new files
    groups: all groups, including the effective group
    mapped_groups: group IDs for which the process has CAP_FSETID through another user namespace
    """

    uid: int
    gid: int
    groups: Container[int]
    capabilities: Capabilities
    mapped_groups: tuple[range, ...] = ()

    def owns(self, uid: int) -> bool:
        """Return True if the process may act as the owner of a file owned by `uid`."""
        return self.uid == uid or Capability.FOWNER in self.capabilities

    def may_set_group_id(self, gid: int) -> bool:
        """Return True if the process may set S_ISGID on files of group `gid`."""
        if gid in self.groups or Capability.FSETID in self.capabilities:
            return True
        return any(gid in mapped for mapped in self.mapped_groups)


ROOT = Caller(0, 0, frozenset({0}), ALL_CAPABILITIES)
