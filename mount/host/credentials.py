"""Credentials of callers: the kernel sends user, group and thread of a request, /proc has the rest."""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Callable
from contextlib import suppress

from scoutfs.files.acl import ACL_NAMES
from scoutfs.files.caller import ALL_CAPABILITIES, ROOT, Caller, Capability
from scoutfs.host.scheduling import read_status
from scoutfs.mount.fuse.protocol import Request

_BITS = {
    Capability.CHOWN: 1 << 0,
    Capability.DAC_OVERRIDE: 1 << 1,
    Capability.DAC_READ_SEARCH: 1 << 2,
    Capability.FOWNER: 1 << 3,
    Capability.FSETID: 1 << 4,
    Capability.SYS_ADMIN: 1 << 21,
}
"""Bits in CapEff, see capabilities(7)."""

NO_CAPABILITIES = Capability(0)
_WITHOUT_FSETID = ALL_CAPABILITIES & ~Capability.FSETID

_LIBC = ctypes.CDLL(None)
_CAPGET_VERSION = 0x20080522


class _SetIdGroups:
    """Groups of whose files a caller may set or keep S_ISGID.  Few operations ask, and only then is /proc read."""

    __slots__ = ("_request",)

    def __init__(self, request: Request) -> None:
        self._request = request

    def __contains__(self, gid: object) -> bool:
        if gid == self._request.gid:
            return True
        return isinstance(gid, int) and known_caller(self._request).may_set_group_id(gid)


class _LazyCapabilities:
    """Capabilities of a caller, which `find` returns.  Few operations ask, and only then is /proc read."""

    __slots__ = ("_find", "_request")

    def __init__(self, find: Callable[[Request], Capability], request: Request) -> None:
        self._find, self._request = find, request

    def __contains__(self, capability: Capability) -> bool:
        return capability in self._find(self._request)

    def __and__(self, capabilities: Capability) -> Capability:
        return self._find(self._request) & capabilities


def creator(request: Request) -> Caller:
    """Return the credentials for creating a file.  The superuser is assumed to have all capabilities."""
    if request.uid == 0:
        return ROOT if request.gid == 0 else Caller(0, request.gid, frozenset({request.gid}), ALL_CAPABILITIES)
    return Caller(request.uid, request.gid, _SetIdGroups(request), NO_CAPABILITIES)


def writer(request: Request) -> Caller:
    """Return the credentials for a write or a truncation, with CAP_FSETID as the kernel reports it."""
    return chowner(request) if request.kills_set_ids else ROOT


def chowner(request: Request) -> Caller:
    """Return the credentials for a chown(2) that the kernel has permitted: CAP_FSETID counts only for S_ISGID."""
    return Caller(0, 0, _SetIdGroups(request), _WITHOUT_FSETID)


def changer(request: Request) -> Caller:
    """Return the credentials for a change that the kernel has permitted: only CAP_FSETID is still to be checked."""
    return Caller(0, 0, _SetIdGroups(request), _LazyCapabilities(_of_changer, request))


def attribute_changer(request: Request, name: bytes) -> Caller:
    """Return the credentials for setting or removing the extended attribute `name`.

    For an access control list the kernel has checked the ownership, also for root of a user namespace.  For a trusted
    attribute it has checked CAP_SYS_ADMIN, which /proc need not show: an overlay acts as its mounter.
    """
    if name.startswith(b"trusted."):
        return Caller(request.uid, request.gid, _SetIdGroups(request), Capability.SYS_ADMIN)
    capabilities = _LazyCapabilities(_of_acl_changer if name in ACL_NAMES else _capabilities, request)
    return Caller(request.uid, request.gid, _SetIdGroups(request), capabilities)


def known_caller(request: Request) -> Caller:
    """Return the credentials of a request, with groups and capabilities from /proc.

    If the thread cannot be seen, only the superuser has capabilities, unless the kernel has denied one.
    """
    groups, capabilities, mapped = _status(request.pid, request.uid)
    if capabilities is None:
        capabilities = ALL_CAPABILITIES if request.uid == 0 and not request.kills_set_ids else NO_CAPABILITIES
    return Caller(request.uid, request.gid, groups | {request.gid}, capabilities, mapped)


def proven_caller(request: Request) -> Caller | None:
    """Return the credentials of a request from /proc; None if the thread cannot be seen.

    An unprivileged user that runs the mount has all capabilities, as the owner of the devices.
    """
    groups, capabilities, _ = _status(request.pid, request.uid)
    if capabilities is None:
        return None
    is_owner = 0 != request.uid == os.geteuid()
    return Caller(request.uid, request.gid, groups | {request.gid}, ALL_CAPABILITIES if is_owner else capabilities)


def has_capability(request: Request, capability: Capability) -> bool:
    """Return True if `proven_caller` would have a capability.  Five times as fast: archivers ask for every file."""
    if 0 != request.uid == os.geteuid():
        return True
    # effective, permitted and inheritable bits from 0 to 31, then the others
    sets = (ctypes.c_uint32 * 6)()
    if request.pid <= 0 or _LIBC.capget(struct.pack("Ii", _CAPGET_VERSION, request.pid), sets):
        return False
    with suppress(OSError):
        return bool(sets[0] & _BITS[capability]) and _is_in_our_user_namespace(request.pid)
    return False


def may_override(request: Request, capability: Capability) -> bool:
    """Return True if the kernel may have permitted an owner's operation because of a capability.

    True for a thread that cannot be seen, or that acts for another user, as in an overlay.  A capability in another
    user namespace counts for the owners that are mapped there: the kernel has checked that.
    """
    try:
        status = read_status(request.pid)
        own_uid = int(status.partition(b"\nUid:")[2].split()[3])
        effective = int(status.partition(b"\nCapEff:")[2].split()[0], 16)
        return own_uid != request.uid or bool(effective & _BITS[capability])
    except (ValueError, IndexError):
        return True


def _capabilities(request: Request) -> Capability:
    return known_caller(request).capabilities & ALL_CAPABILITIES


def _of_changer(request: Request) -> Capability:
    return _capabilities(request) | _WITHOUT_FSETID


def _of_acl_changer(request: Request) -> Capability:
    return _capabilities(request) | (Capability.FOWNER if may_override(request, Capability.FOWNER) else 0)


def _status(pid: int, uid: int) -> tuple[frozenset[int], Capability | None, tuple[range, ...]]:
    """Return groups, capabilities and `mapped_groups` of a thread; without capabilities if it cannot be seen."""
    if pid <= 0:
        return frozenset(), None, ()
    try:
        lines = read_status(pid).split(b"\n")
        fields = dict(line.split(b":", 1) for line in lines if line.startswith((b"Uid", b"Groups", b"CapEff")))
        if int(fields[b"Uid"].split()[3]) != uid:
            # the thread acts for another user, like those of an NFS server: /proc has its own credentials
            return frozenset(), None, ()
        groups = frozenset(int(group) for group in fields[b"Groups"].split())
        bits = int(fields[b"CapEff"], 16)
        # capabilities in another user namespace do not count here, except CAP_FSETID for the groups that it maps
        if bits and not _is_in_our_user_namespace(pid):
            return groups, NO_CAPABILITIES, _mapped_groups(pid) if bits & _BITS[Capability.FSETID] else ()
    except (OSError, KeyError, ValueError):
        return frozenset(), None, ()
    found = NO_CAPABILITIES
    for capability, bit in _BITS.items():
        if bits & bit:
            found |= capability
    return groups, found, ()


def _is_in_our_user_namespace(pid: int) -> bool:
    """Return True if the capabilities of a thread count here.  Raises OSError if it is out of reach."""
    return os.readlink(f"/proc/{pid}/ns/user") == os.readlink("/proc/self/ns/user")


def _mapped_groups(pid: int) -> tuple[range, ...]:
    """Return the groups that the user namespace of a thread maps, by their numbers in this one."""
    with open(f"/proc/{pid}/gid_map") as file:
        rows = [[int(word) for word in line.split()] for line in file]
    return tuple(range(start, start + count) for _, start, count in rows)
