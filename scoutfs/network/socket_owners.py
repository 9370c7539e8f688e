"""Access checks for peers on this host, based on the user that owns the peer's socket.

Without a shared key the protocols have no authentication, but the kernel knows the owner of every local socket.  A
process whose user cannot write the volume's devices must not be able to pose as a node or a server.  Peers on other
hosts are not checked.
"""

import contextlib
import grp
import os
import pwd
import socket
import stat
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from scoutfs.format.quorum import SlotAddress
from scoutfs.host.addresses import family_of, socket_for
from scoutfs.host.linux import SHORTAGES, network_namespace_of
from scoutfs.host.workers import offload

_REQUEST = struct.Struct("=IHHII BBBBI 2s2s16s16sIII")
"""Layout of nlmsghdr plus inet_diag_req_v2 (linux/inet_diag.h).  An IPv4 address is padded with zeros."""
_ANSWER = struct.Struct("=IHHII BBxx 2s2s16s16s12x 12x II")
"""Layout of nlmsghdr plus inet_diag_msg (linux/inet_diag.h)."""
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_NETLINK_SOCK_DIAG = 4
_NO_COOKIE = 0xFFFFFFFF
_ALL_STATES = 0xFFFFFFFF
_LISTEN = 10
_NOBODY = SlotAddress("0.0.0.0", 0)
_OVERFLOW_UID = 65534


class SocketOwner(NamedTuple):
    """The owner of a socket.  If no process has the socket open, `inode` is 0 and `uid` is meaningless."""

    uid: int
    inode: int


class PeerCheck:
    """A check that a peer on this host belongs to a trusted user.

    device: path of the metadata device; root, this process's user and any user who can write the device are trusted
    """

    def __init__(self, device: str) -> None:
        self._device = device

    async def refusal_of_client(self, peer: SlotAddress, own: SlotAddress) -> str:
        """Return the reason to refuse a connected client, or "" if it is trusted or on another host."""
        try:
            owner = owner_of(peer, own)
            if owner is None:
                owner = await offload(_owner_in_container, peer, own)
            return "" if owner is None else self._refusal(owner)
        except OSError as error:
            return f"its owner cannot be checked: {error.strerror}"

    def refusal_of_server(self, peer: SlotAddress, own: SlotAddress) -> str:
        """Return the reason to refuse a server, or "" if it is trusted or on another host."""
        try:
            owner = owner_of(peer, own)
            if owner is not None and not owner.inode:
                # The server has not accepted the connection yet, so check its listening socket.
                owner = owner_of(peer, _NOBODY)
            return "" if owner is None else self._refusal(owner)
        except OSError as error:
            return f"its owner cannot be checked: {error.strerror}"

    def refusal_of_member(self, address: SlotAddress) -> str:
        """Return the reason to refuse datagrams from `address`, or "" if it is trusted or on another host.

        This reads /proc, so call it in a worker thread.
        """
        try:
            if not _is_local(address):
                return ""
            owners = list(_owners_of_port(address))
        except OSError:
            return ""
        if not owners:
            return "no process uses the address"
        return next(filter(None, map(self._refusal, owners)), "")

    def _refusal(self, owner: SocketOwner) -> str:
        if not owner.inode:
            return "its process has closed the socket"
        if owner.uid in (0, os.geteuid()) or self._may_write(owner.uid):
            return ""
        if owner.uid == _OVERFLOW_UID and not _is_initial_user_namespace():
            return ""  # a user outside of our container, possibly root
        return f"its process belongs to user {owner.uid}, which cannot write {self._device}"

    def _may_write(self, uid: int) -> bool:
        try:
            info = os.stat(self._device)
        except OSError:
            return False
        if info.st_uid == uid:
            return bool(info.st_mode & stat.S_IWUSR)
        if info.st_mode & stat.S_IWOTH:
            return True
        with contextlib.suppress(KeyError):
            user = pwd.getpwuid(uid)
            members = grp.getgrgid(info.st_gid).gr_mem
            return bool(info.st_mode & stat.S_IWGRP) and (user.pw_gid == info.st_gid or user.pw_name in members)
        return False


def owner_of(address: SlotAddress, peer: SlotAddress) -> SocketOwner | None:
    """Return the owner of a TCP socket in this network namespace, or None if there is no such socket.

    address: the socket's own address
    peer: the address that it is connected to; use port 0 to find a listening socket

    Raises OSError if descriptors or memory run out.
    """
    request = _REQUEST.pack(
        _REQUEST.size,
        _SOCK_DIAG_BY_FAMILY,
        _NLM_F_REQUEST,
        1,
        0,
        family_of(address.address),
        socket.IPPROTO_TCP,
        0,
        0,
        _ALL_STATES,
        address.port.to_bytes(2, "big"),
        peer.port.to_bytes(2, "big"),
        _packed(address.address),
        _packed(peer.address),
        0,
        _NO_COOKIE,
        _NO_COOKIE,
    )
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, _NETLINK_SOCK_DIAG) as diag:
            diag.send(request)
            answer = diag.recv(4096)
    except OSError:
        # Fall back to /proc if the kernel has no sock_diag.
        return _owner_in_table("thread-self", address, peer)
    if len(answer) < _ANSWER.size:
        return None
    _, kind, _, _, _, _, state, port, _, _, _, uid, inode = _ANSWER.unpack_from(answer)
    # The kernel may return a listening socket when we asked for a connected one.
    is_other = port != address.port.to_bytes(2, "big") or (state == _LISTEN) != (peer.port == 0)
    return None if kind != _SOCK_DIAG_BY_FAMILY or is_other else SocketOwner(uid, inode)


def _owner_in_container(address: SlotAddress, peer: SlotAddress) -> SocketOwner | None:
    """Return the owner of a connected TCP socket in another network namespace of this host."""
    found = (_owner_in_namespace(pid, address, peer) for pid in _network_namespaces())
    return next((owner for owner in found if owner is not None), None)


def _owner_in_namespace(pid: str, address: SlotAddress, peer: SlotAddress) -> SocketOwner | None:
    """Return the owner of a connected TCP socket in the network namespace of process `pid`.

    Entering the namespace is preferred to reading its /proc table.  To print that table, the kernel walks the sockets
    of all namespaces.  With many containers this takes seconds, during which the server ignores the client.  So the
    table is used only if we are not allowed to enter.
    """
    try:
        with network_namespace_of(pid):
            return owner_of(address, peer)
    except OSError as error:
        if error.errno in SHORTAGES:
            raise
    return _owner_in_table(pid, address, peer)


def _owner_in_table(pid: str, address: SlotAddress, peer: SlotAddress) -> SocketOwner | None:
    """Look up the owner of a connected TCP socket in the /proc/net tables of process `pid`."""
    for name in ("tcp", "tcp6"):
        row = f" {_in_table(name, address)} {_in_table(name, peer)} "
        try:
            _, found, rest = Path(f"/proc/{pid}/net/{name}").read_text().partition(row)
        except OSError as error:
            # Do not hide a shortage: a peer that is not found is assumed to be remote, and is trusted.
            if error.errno in SHORTAGES:
                raise
            continue
        if found:
            fields = rest.split(None, 7)
            return SocketOwner(int(fields[4]), int(fields[6]))
    return None


def _owners_of_port(address: SlotAddress) -> Iterator[SocketOwner]:
    """Yield the owners of the UDP sockets that can send from a local address."""
    wildcards = ("::", "0.0.0.0") if family_of(address.address) == socket.AF_INET else ("::",)
    for name in ("udp", "udp6"):
        addresses = {_in_table(name, SlotAddress(each, address.port)) for each in (address.address, *wildcards)}
        with contextlib.suppress(FileNotFoundError):
            for line in Path(f"/proc/self/net/{name}").read_text().splitlines()[1:]:
                fields = line.split()
                if fields[1] in addresses:
                    yield SocketOwner(int(fields[7]), int(fields[9]))


def _is_local(address: SlotAddress) -> bool:
    """Return True if the address belongs to this host, in which case packets to it also use it as their source."""
    if address.address.startswith("127."):
        return True
    with socket_for(address.address, socket.SOCK_DGRAM) as probe:
        probe.connect((address.address, address.port))
        return bool(probe.getsockname()[0] == address.address)


def _packed(address: str) -> bytes:
    return socket.inet_pton(family_of(address), address)


def _in_table(name: str, end: SlotAddress) -> str:
    """Format an address as in the /proc/net table `name`: 32-bit words, with IPv4 mapped in IPv6 tables."""
    is_mapped = name.endswith("6") and family_of(end.address) == socket.AF_INET
    words = struct.iter_unpack("=I", _packed(f"::ffff:{end.address}" if is_mapped else end.address))
    return "".join(f"{word:08X}" for (word,) in words) + f":{end.port:04X}"


def _network_namespaces() -> Iterator[str]:
    """Yield one pid from each other network namespace that this process can see."""
    seen = {os.readlink("/proc/self/ns/net")}
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            with contextlib.suppress(OSError):
                namespace = os.readlink(f"/proc/{entry}/ns/net")
                if namespace not in seen:
                    seen.add(namespace)
                    yield entry


def _is_initial_user_namespace() -> bool:
    return Path("/proc/self/uid_map").read_text().split() == ["0", "0", "4294967295"]
