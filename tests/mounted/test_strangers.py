"""Programs of ordinary users that speak the protocols of the cluster."""

import contextlib
import os
import socket
from collections.abc import Iterator

import pytest

from scoutfs.format.message import Message, MessageType
from scoutfs.format.net import Command, Greeting, Header
from tests.mounted.cluster import Cluster, wait_until
from tests.mounted.test_failover import FAST

NOBODY = 65534


@contextlib.contextmanager
def as_nobody() -> Iterator[None]:
    """Access files as an ordinary user."""
    os.seteuid(NOBODY)
    try:
        yield
    finally:
        os.seteuid(0)


def socket_of_nobody(kind: socket.SocketKind) -> socket.socket:
    """Return a socket that belongs to an ordinary user: the kernel remembers the user of its creation."""
    with as_nobody():
        return socket.socket(socket.AF_INET, kind)


def test_users_cannot_impersonate_nodes_or_members(cluster: Cluster):
    """Even on a volume that has no key."""
    volume = cluster.volume(3, devices=2, has_intent_log=False)
    cluster.run("scoutfs", "change-kernel-hosts", "yes", volume.metadev)
    members = [cluster.mount(volume, slot, FAST) for slot in (0, 1)]
    leader = cluster.await_leader(members)
    cluster.await_usable(members)
    (follower,) = (mount for mount in members if mount is not leader)
    term, server = leader.term, leader.read("connection").split()[1].split(":")
    fsid, rid = int(leader.read("fsid"), 16), int(follower.rid, 16)

    with socket_of_nobody(socket.SOCK_STREAM) as stream:
        stream.settimeout(10)
        stream.connect((server[0], int(server[1])))
        payload = Greeting(fsid, int(leader.read("format_version")), term, rid).build()
        with contextlib.suppress(ConnectionError):
            stream.sendall(Header(1 << 40, 0, 1 << 40, len(payload), Command.GREETING).build() + payload)
            assert stream.recv(100) == b""

    free, ports = volume.slots[2].split(","), [volume.slots[slot].split(",") for slot in (0, 1)]
    with socket_of_nobody(socket.SOCK_DGRAM) as datagrams:
        datagrams.bind((free[0], int(free[1])))
        for address, port in ports:
            datagrams.sendto(Message(term + 1, MessageType.HEARTBEAT, 2).build(fsid), (address, int(port)))
    wait_until(lambda: "which its quorum block does not have" in leader.log(), "the refusal of the message")

    assert f"its process belongs to user {NOBODY}" in leader.log()
    assert "client disconnected" not in follower.log()
    assert leader.is_leader
    assert leader.term == term


def test_users_cannot_read_names_of_private_files(cluster: Cluster):
    mount = cluster.mount(cluster.volume(1), 0)
    for name in ("log", "errors", "requests"):
        mount.read(name)
        with as_nobody(), pytest.raises(PermissionError):
            mount.control(name).read_text()
