"""Credentials of the thread behind a FUSE request.

The request itself carries only the user, group and thread IDs.  Supplementary groups and capabilities come from /proc.
"""

import ctypes
import os
import struct
from collections.abc import Callable
from contextlib import suppress

from scoutfs.files.acl import ACL_NAMES
from scoutfs.files.caller import ALL_CAPABILITIES, ROOT, Caller, Capability
from scoutfs.host.linux import LIBC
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
"""The bit for each capability in the CapEff field of /proc/PID/status.  See capabilities(7)."""

NO_CAPABILITIES = Capability(0)
_WITHOUT_FSETID = ALL_CAPABILITIES & ~Capability.FSETID

_CAPGET_VERSION = 0x20080522


class _SetIdGroups:
    """The set of groups for which a caller may set or keep S_ISGID.  It reads /proc only on demand, which is rare.

    assumed: a group that counts if /proc does not show the caller
    """

    __slots__ = ("_assumed", "_request")

    def __init__(self, request: Request, assumed: int | None = None) -> None:
        self._request = request
        self._assumed = assumed

    def __contains__(self, gid: object) -> bool:
        if gid == self._request.gid or (gid == self._assumed and proven_caller(self._request) is None):
            return True
        return isinstance(gid, int) and known_caller(self._request).may_set_group_id(gid)


class _LazyCapabilities:
    """A caller's capabilities, looked up with `find` only on demand, since few operations need them."""

    __slots__ = ("_find", "_request")

    def __init__(self, find: Callable[[Request], Capability], request: Request) -> None:
        self._find = find
        self._request = request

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
    """Return the credentials for a write or truncate.  The request says whether the caller has CAP_FSETID."""
    return chowner(request) if request.kills_set_ids else ROOT


def chowner(request: Request, checked_gid: int | None = None) -> Caller:
    """Return the credentials for a chown(2) or chmod(2) that the kernel has already authorized.

    CAP_FSETID only lets the caller keep S_ISGID; it does not preserve S_ISUID.

    checked_gid: the group that the kernel has accepted, which counts for a caller whose groups are unknown
    """
    return Caller(0, 0, _SetIdGroups(request, checked_gid), _WITHOUT_FSETID)


def changer(request: Request) -> Caller:
    """Return the credentials for a change that the kernel has already authorized, leaving only CAP_FSETID to check."""
    return Caller(0, 0, _SetIdGroups(request), _LazyCapabilities(_of_changer, request))


def attribute_changer(request: Request, name: bytes) -> Caller:
    """Return the credentials for setting or removing the extended attribute `name`.

    For an ACL, the kernel has already checked ownership, including the case of root in a user namespace.  For a
    `trusted.` attribute it has checked CAP_SYS_ADMIN.  /proc may not show that capability, because overlayfs acts with
    the credentials of the user who mounted it.
    """
    if name.startswith(b"trusted."):
        return Caller(request.uid, request.gid, _SetIdGroups(request), Capability.SYS_ADMIN)
    capabilities = _LazyCapabilities(_of_acl_changer if name in ACL_NAMES else _capabilities, request)
    return Caller(request.uid, request.gid, _SetIdGroups(request), capabilities)


def known_caller(request: Request) -> Caller:
    """Return the credentials of a request, with groups and capabilities from /proc.

    If /proc does not show the thread, the superuser is assumed to have all capabilities, unless the request says that
    CAP_FSETID is missing.  Other users are assumed to have none.
    """
    groups, capabilities, mapped = _status(request.pid, request.uid)
    if capabilities is None:
        capabilities = ALL_CAPABILITIES if request.uid == 0 and not request.kills_set_ids else NO_CAPABILITIES
    return Caller(request.uid, request.gid, groups | {request.gid}, capabilities, mapped)


def proven_caller(request: Request) -> Caller | None:
    """Return the caller's credentials as read from /proc, or None if /proc does not show the thread.

    If an unprivileged user runs the mount process, that user gets all capabilities, being the owner of the devices.
    """
    groups, capabilities, _ = _status(request.pid, request.uid)
    if capabilities is None:
        return None
    if _is_mount_owner(request):
        capabilities = ALL_CAPABILITIES
    return Caller(request.uid, request.gid, groups | {request.gid}, capabilities)


def has_capability(request: Request, capability: Capability) -> bool:
    """Return True if the caller has a capability, by the same rules as `proven_caller`.

    This uses capget(2) and is five times as fast, which matters because archivers need a check for every file.
    """
    if _is_mount_owner(request):
        return True
    # The effective, permitted and inheritable sets for capabilities 0 to 31, followed by the same for 32 to 63.
    sets = (ctypes.c_uint32 * 6)()
    if request.pid <= 0 or LIBC.capget(struct.pack("Ii", _CAPGET_VERSION, request.pid), sets):
        return False
    with suppress(OSError):
        return bool(sets[0] & _BITS[capability]) and _is_in_our_user_namespace(request.pid)
    return False


def may_override(request: Request, capability: Capability) -> bool:
    """Return True if `capability` may be the reason why the kernel allowed an operation reserved for a file's owner.

    The result is also True if the thread acts for another user, as in overlayfs.  If /proc does not show the thread, it
    is True only for root: any other user may have passed as the former owner.
    A capability in another user namespace counts too: the kernel has checked that the file's owner is mapped there.
    """
    try:
        status = read_status(request.pid)
        own_uid = int(status.partition(b"\nUid:")[2].split()[3])
        effective = int(status.partition(b"\nCapEff:")[2].split()[0], 16)
        return own_uid != request.uid or bool(effective & _BITS[capability])
    except ValueError, IndexError:
        return request.uid == 0


def _is_mount_owner(request: Request) -> bool:
    """Return True if the caller is the unprivileged user who runs the mount process."""
    return request.uid != 0 and request.uid == os.geteuid()


def _capabilities(request: Request) -> Capability:
    return known_caller(request).capabilities & ALL_CAPABILITIES


def _of_changer(request: Request) -> Capability:
    return _capabilities(request) | _WITHOUT_FSETID


def _of_acl_changer(request: Request) -> Capability:
    return _capabilities(request) | (Capability.FOWNER if may_override(request, Capability.FOWNER) else 0)


def _status(pid: int, uid: int) -> tuple[frozenset[int], Capability | None, tuple[range, ...]]:
    """Return (groups, capabilities, `Caller.mapped_groups`) of a thread.  The capabilities are None if unknown."""
    if pid <= 0:
        return frozenset(), None, ()
    try:
        lines = read_status(pid).split(b"\n")
        fields = dict(line.split(b":", 1) for line in lines if line.startswith((b"Uid", b"Groups", b"CapEff")))
        if int(fields[b"Uid"].split()[3]) != uid:
            # The thread acts for another user, as NFS server threads do, so /proc shows the wrong credentials.
            return frozenset(), None, ()
        groups = frozenset(int(group) for group in fields[b"Groups"].split())
        bits = int(fields[b"CapEff"], 16)
        # Capabilities in another user namespace do not count here, except CAP_FSETID for the groups mapped into it.
        if bits and not _is_in_our_user_namespace(pid):
            return groups, NO_CAPABILITIES, _mapped_groups(pid) if bits & _BITS[Capability.FSETID] else ()
    except OSError, KeyError, ValueError:
        return frozenset(), None, ()
    found = NO_CAPABILITIES
    for capability, bit in _BITS.items():
        if bits & bit:
            found |= capability
    return groups, found, ()


def _is_in_our_user_namespace(pid: int) -> bool:
    """Return True if a thread is in the same user namespace as this process.  Raises OSError if it is inaccessible."""
    return os.readlink(f"/proc/{pid}/ns/user") == os.readlink("/proc/self/ns/user")


def _mapped_groups(pid: int) -> tuple[range, ...]:
    """Return the ranges of group IDs that are mapped into a thread's user namespace, as numbered in our namespace."""
    with open(f"/proc/{pid}/gid_map") as file:
        rows = [[int(word) for word in line.split()] for line in file]
    return tuple(range(start, start + count) for _, start, count in rows)
