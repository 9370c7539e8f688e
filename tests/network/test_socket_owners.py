"""Owners of local sockets, as the kernel reports them."""

import os
import resource
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from scoutfs.format.quorum import SlotAddress
from scoutfs.host.addresses import family_of
from scoutfs.network import socket_owners
from scoutfs.network.socket_owners import PeerCheck, SocketOwner, owner_of

NO_PEER = SlotAddress("0.0.0.0", 0)


def address_of(name: tuple[str, int]) -> SlotAddress:
    return SlotAddress(*name[:2])


@pytest.fixture(params=["127.0.0.9", "::1"])
def connected(request: pytest.FixtureRequest) -> Iterator[tuple[socket.socket, socket.socket]]:
    """A listening socket, and one that is connected to it."""
    server = socket.create_server((request.param, 0), family=family_of(request.param))
    with server, socket.create_connection(server.getsockname()[:2]) as client:
        yield server, client


def test_the_owner_of_each_end(connected):
    server, client = connected
    own, peer = address_of(client.getsockname()), address_of(client.getpeername())
    inode = os.fstat(client.fileno()).st_ino
    assert owner_of(own, peer) == SocketOwner(os.getuid(), inode) == socket_owners._owner_in_table("self", own, peer)
    assert owner_of(peer, own).inode == 0
    assert owner_of(peer, NO_PEER) == SocketOwner(os.getuid(), os.fstat(server.fileno()).st_ino)
    # a listening socket at the same port is not the socket of a peer on another host
    remote = "2001:db8::1" if client.family == socket.AF_INET6 else "192.0.2.1"
    assert owner_of(SlotAddress(remote, peer.port), own) is None
    assert owner_of(peer, SlotAddress(remote, 5)) is None


async def test_only_users_who_can_write_the_device_may_connect(
    connected, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    _, client = connected
    own, peer = address_of(client.getsockname()), address_of(client.getpeername())
    device = tmp_path / "device"
    device.touch(0o600)
    peers = PeerCheck(str(device))
    assert await peers.refusal_of_client(own, peer) == ""
    assert peers.refusal_of_server(peer, own) == ""
    monkeypatch.setattr(socket_owners, "owner_of", lambda address, peer: SocketOwner(54321, 1))
    assert "user 54321" in await peers.refusal_of_client(own, peer)
    assert "user 54321" in peers.refusal_of_server(peer, own)
    device.chmod(0o602)
    assert await peers.refusal_of_client(own, peer) == ""
    # the kernel reports user 0 for a socket that no process has
    monkeypatch.setattr(socket_owners, "owner_of", lambda address, peer: SocketOwner(0, 0))
    assert "closed" in await peers.refusal_of_client(own, peer)


@pytest.mark.parametrize(
    ("bound", "own"), [("127.0.0.9", "127.0.0.9"), ("::ffff:127.0.0.9", "127.0.0.9"), ("::1", "::1"), ("::", "::1")]
)
def test_the_port_of_a_member_that_was_killed(bound: str, own: str):
    peers = PeerCheck("/dev/null")
    with closing(socket.socket(family_of(bound), socket.SOCK_DGRAM)) as sock:
        sock.bind((bound, 0))
        address = SlotAddress(own, sock.getsockname()[1])
        assert peers.refusal_of_member(address) == ""
    assert "no process" in peers.refusal_of_member(address)
    assert peers.refusal_of_member(SlotAddress("192.0.2.1", address.port)) == ""


async def test_a_peer_is_refused_if_no_descriptor_is_free_to_check_it(connected):
    ends = address_of(connected[1].getsockname()), address_of(connected[1].getpeername())
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        refusals = [await PeerCheck("/").refusal_of_client(*ends), PeerCheck("/").refusal_of_server(*ends)]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert refusals == ["its owner cannot be checked: Too many open files"] * 2


IN_CONTAINER = """
import os, socket, subprocess
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
os.seteuid(54321)
server = socket.create_server(("127.0.0.9", 7001))
client = socket.create_connection(("127.0.0.9", 7001), source_address=("127.0.0.8", 7002))
print(flush=True)
input()
"""


@pytest.mark.parametrize("may_enter", [True, False])
def test_a_client_in_a_container_is_found_without_tables_if_possible(monkeypatch: pytest.MonkeyPatch, may_enter: bool):
    if subprocess.run(["unshare", "--net", "ip", "link"], capture_output=True, check=False).returncode:
        pytest.skip("needs network namespaces")

    def refuse(pid: str) -> None:
        raise PermissionError

    def no_table(pid: str, *ends: SlotAddress) -> None:
        # other namespaces may be ending
        assert pid != str(process.pid)

    if may_enter:
        monkeypatch.setattr(socket_owners, "_owner_in_table", no_table)
    else:
        monkeypatch.setattr(socket_owners, "network_namespace_of", refuse)
    own = os.readlink("/proc/thread-self/ns/net")
    command = ["unshare", "--net", sys.executable, "-c", IN_CONTAINER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline()
            owner = socket_owners._owner_in_container(SlotAddress("127.0.0.8", 7002), SlotAddress("127.0.0.9", 7001))
        finally:
            process.kill()
    assert owner is not None
    assert (owner.uid, os.readlink("/proc/thread-self/ns/net")) == (54321, own)
