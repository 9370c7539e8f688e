"""Clusters with a shared key: strangers on their network, mounts without the key, and changes of the key."""

import contextlib
import json
import os
import re
import select
import signal
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count, cycle
from pathlib import Path
from typing import NamedTuple

import pytest

from scoutfs.format.message import Message, MessageType
from scoutfs.format.net import Command, Greeting, Header
from scoutfs.keys.files import write_key_file
from scoutfs.keys.ring import KeyRing, SharedKey
from scoutfs.network.listener import UNGREETED_MAX
from scoutfs.tools.cluster.hosts import SeparateHost
from tests.keys.rings import NEW, OLD, OTHER
from tests.mounted.cluster import STATUS_TIMEOUT, Cluster, Mount, at_once, await_heartbeats, wait_until
from tests.mounted.hosts import FAST, Hosts

_ETH_P_ALL, _SO_RCVBUFFORCE = 3, 33
Address = tuple[str, int]


def key_option(directory: Path, *keys: SharedKey) -> str:
    """Return the mount option for a file with these keys."""
    path = directory / "-".join(f"{key.id:016x}" for key in keys)
    if not path.exists():
        write_key_file(str(path), KeyRing(keys), replace=False)
    return f"key_file={path}"


@contextlib.contextmanager
def repeating(step: Callable[[], object], host: SeparateHost | None = None) -> Iterator[None]:
    """Call `step` again and again in a thread, in the network of `host`; its failure fails the test."""
    ended = threading.Event()

    def run() -> None:
        while not ended.is_set():
            step()

    with in_network_of(host) if host else ThreadPoolExecutor(1) as thread:
        running = thread.submit(run)
        try:
            yield
        finally:
            ended.set()
            running.result()


def in_network_of(host: SeparateHost) -> ThreadPoolExecutor:
    def enter() -> None:
        with open(host.namespace) as namespace:
            os.setns(namespace, os.CLONE_NEWNET)

    return ThreadPoolExecutor(1, initializer=enter)


class Packet(NamedTuple):
    protocol: int
    source: Address
    target: Address
    payload: bytes


class Recording:
    """Packets of the network card of a host."""

    def __init__(self, host: SeparateHost) -> None:
        with in_network_of(host) as thread:
            self._sock = thread.submit(socket.socket, socket.AF_PACKET, socket.SOCK_DGRAM).result()
        self._sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 1 << 26)
        self._sock.bind(("eth0", _ETH_P_ALL))

    def close(self) -> None:
        self._sock.close()

    def packets(self) -> Iterator[Packet]:
        while select.select([self._sock], [], [], 0)[0]:
            ip = self._sock.recv(1 << 16)
            if ip[0] == 0x45 and ip[9] in (socket.IPPROTO_TCP, socket.IPPROTO_UDP):
                ends = [(socket.inet_ntoa(ip[at : at + 4]), int.from_bytes(ip[to : to + 2])) for at, to in _ENDS]
                start = 28 if ip[9] == socket.IPPROTO_UDP else 20 + (ip[32] >> 4) * 4
                yield Packet(ip[9], *ends, ip[start : int.from_bytes(ip[2:4])])


_ENDS = (12, 20), (16, 22)
"""Offsets of the address and the port of the source, and of the target."""


class Stranger:
    """Attacker that sends datagrams with false source addresses, and keeps many connections open."""

    def __init__(self, datagrams: list[Packet], streams: list[bytes], servers: list[Address]) -> None:
        self._datagrams, self._streams, self._servers = cycle(datagrams), cycle(streams), servers
        self._open: deque[socket.socket] = deque()
        self._senders: dict[Address, socket.socket] = {}
        self.connections = 0

    def step(self) -> None:
        for _, packet in zip(range(4), self._datagrams):
            # bound only once: a child process of the test may have a copy of the socket
            if packet.source not in self._senders:
                sock = self._senders[packet.source] = socket.socket(type=socket.SOCK_DGRAM)
                sock.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
                sock.bind(packet.source)
            with contextlib.suppress(OSError):
                self._senders[packet.source].sendto(packet.payload, packet.target)
        data = next(self._streams)
        for server in self._servers:
            with contextlib.suppress(OSError):
                self._open.append(sock := socket.create_connection(server, 0.02))
                sock.sendall(data)
                self.connections += 1
        while len(self._open) > 2 * UNGREETED_MAX:
            self._open.popleft().close()

    def close(self) -> None:
        for sock in (*self._open, *self._senders.values()):
            sock.close()


@pytest.mark.slow
def test_a_stranger_with_recorded_traffic_changes_nothing(make_hosts: Callable[..., Hosts], tmp_path: Path):
    hosts = make_hosts("hosts", 3, 1)
    key = key_option(tmp_path, OLD)
    slots = {nr: (text.split(",")[0], int(text.split(",")[1])) for nr, text in hosts.volumes[0].slots.items()}
    with contextlib.ExitStack() as stack:
        recordings = [stack.enter_context(contextlib.closing(Recording(hosts[nr]))) for nr in slots]
        at_once(*(partial(hosts.mount, nr, key) for nr in slots))
        leader, mounts = hosts.await_leader(*slots), hosts.mounts
        followers = [nr for nr in slots if nr != leader]
        hosts.clusters[0].await_usable(list(mounts.values()))
        (mounts[followers[0]].directory / "file").write_text("before")
        assert (mounts[followers[1]].directory / "file").read_text() == "before"
        await_heartbeats(mounts[leader], "send", 5)
        recorded = list(recordings[leader].packets())

    fsid, term = int(mounts[leader].read("fsid"), 16), mounts[leader].term
    datagrams = [packet for packet in recorded if packet.protocol == socket.IPPROTO_UDP]
    segments = [packet for packet in recorded if packet.protocol == socket.IPPROTO_TCP and packet.payload]
    assert {packet.payload[24] for packet in datagrams} >= {MessageType.REQUEST_VOTE, MessageType.HEARTBEAT}
    assert fsid.to_bytes(8, "little") not in b"".join(packet.payload for packet in segments)
    source = next(packet.source for packet in segments if packet.target == slots[leader])
    replay = b"".join(packet.payload for packet in segments if packet.source == source)
    payload = Greeting(fsid, 2, term, int(mounts[followers[0]].rid, 16)).build()
    greeting = Header(1 << 40, 0, 1 << 40, len(payload), Command.GREETING).build() + payload
    datagrams += [
        Packet(0, slots[leader], slots[nr], Message(term, kind, leader).build(fsid))
        for nr in followers
        for kind in (MessageType.RESIGNATION, MessageType.HEARTBEAT)
    ]
    # the last three stall
    stranger = Stranger(datagrams, [greeting, replay, b"", replay[:10], replay[:100]], list(slots.values()))

    with contextlib.closing(stranger), repeating(stranger.step, hosts[3]):
        for options, has in (((), "key [0-9a-f]{16}"), ((key_option(tmp_path, OTHER),), f"key {OTHER.id:016x}")):
            done = hosts.clusters[3].try_mount(hosts.volumes[3].device, hosts.volumes[3].options(None, *options))
            (line,) = done.stderr.splitlines()
            assert done.returncode == 32
            assert re.search(f"has key {OLD.id:016x}, and this node has {has}: set key_file", line)
        wait_until(lambda: stranger.connections > 4 * UNGREETED_MAX, "many connections")
        for nr in followers:
            wait_until(lambda nr=nr: int(mounts[nr].read("counters/quorum_recv_invalid")) > 10, "refused datagrams")
            assert mounts[nr].read("counters/quorum_recv_resignation") == "0\n"
            assert "client disconnected" not in mounts[nr].log()
        assert (mounts[leader].is_leader, mounts[leader].term, hosts.fenced()) == (True, term, [])

        # heartbeats of the lost leader still arrive, and the next server is attacked from its start
        hosts[leader].power_off()
        hosts.await_leader(*followers)
        hosts.clusters[0].await_usable([mounts[nr] for nr in followers], 40)
        (mounts[followers[1]].directory / "file").write_text("after")
        assert (mounts[followers[0]].directory / "file").read_text() == "after"
    assert hosts.fenced() == [leader]


@pytest.mark.slow
def test_the_key_changes_under_a_writer(cluster: Cluster):
    volume = cluster.volume(3)
    old, both, new = (key_option(cluster.directory, *keys) for keys in ([OLD], [NEW, OLD], [NEW]))
    members = [cluster.mount(volume, slot, old, *FAST) for slot in (0, 1)]
    leader = cluster.await_leader(members)
    (follower,) = (mount for mount in members if mount is not leader)
    client, reader = (cluster.mount(volume, None, old, mode, "wait=20", name=mode) for mode in ("rw", "ro"))
    term, numbers = leader.term, count()

    def remount(mount: Mount, option: str) -> str:
        mode = "ro" if mount is reader else "rw"
        done = cluster.try_mount(volume.device, f"remount,{mode},{option}", mount.directory.name)
        assert done.returncode == (32 if done.stderr else 0)
        return done.stderr

    def keys_in_use() -> dict[str, tuple[list[int], int]]:
        asked = cluster.run("scoutfs", "status", "--json", *STATUS_TIMEOUT, str(client.directory), check=False)
        status = json.loads(asked.stdout)
        return {key["id"]: (key["slots"], len(key["mounts"])) for key in status["keys"]}

    def write() -> None:
        number = next(numbers)
        with open((leader, client)[number % 2].directory / "file", "a") as file:
            print(number, file=file, flush=True)
            os.fsync(file.fileno())

    with repeating(write):
        assert "each remount must keep one of the current keys" in remount(leader, new)
        # the client keeps the old key for its connection, until the leader removes it
        assert remount(client, both) == remount(leader, both) == ""
        assert keys_in_use() == {f"{OLD.id:016x}": ([0, 1], 4), f"{NEW.id:016x}": ([members.index(leader)], 2)}
        assert f"the member in slot {members.index(follower)} has key {OLD.id:016x}" in remount(leader, new)
        assert remount(follower, both) == ""
        assert f"has only key {OLD.id:016x}: remount it" in remount(leader, new)
        assert remount(reader, both) == ""
        assert remount(leader, new) == ""
        wait_until(lambda: f"its key {OLD.id:016x} was removed" in leader.log(), "the end of that connection")
        for mount in (client, follower, reader):
            assert remount(mount, new) == ""
    assert (follower.directory / "file").read_text().split() == [str(nr) for nr in range(next(numbers))]
    assert keys_in_use() == {f"{NEW.id:016x}": ([0, 1], 4)}
    assert new in client.read("options")
    assert (
        f"Keys       {NEW.id:016x}: slot 0, slot 1, "
        in cluster.run("scoutfs", "status", volume.device, check=False).stdout
    )
    assert "no common key" in cluster.try_mount(volume.device, volume.options(2, old)).stderr

    # a member process that starts again has the new key, not that of the start of its mount
    follower.kill(signal.SIGKILL, "member")
    wait_until(lambda: "the member has restarted" in follower.log(), "the restart")
    await_heartbeats(follower, "recv", 3)
    assert (leader.is_leader, leader.term, leader.fences) == (True, term, [])
    cluster.umount_all([client, reader, *members])


def test_nodes_with_and_without_a_key_file_stay_apart(cluster: Cluster):
    volume, key = cluster.volume(2), key_option(cluster.directory, OLD)

    def refusal(slot: int, *options: str) -> str:
        before = volume.quorum_blocks()[slot]
        done = cluster.try_mount(volume.device, volume.options(slot, *options))
        assert (done.returncode, done.stderr.count("\n"), volume.quorum_blocks()[slot]) == (32, 1, before)
        return done.stderr

    path = Path(key.partition("=")[2])
    path.chmod(0o644)
    assert "other users have access to it" in refusal(0, key, "nofail")
    path.chmod(0o600)
    assert "No such file" in refusal(0, f"{key}.missing", "nofail")

    # no member runs, so nothing tells this client that its cluster will use the volume's key
    early = cluster.mount(volume, None, key)
    plain = cluster.mount(volume, 0, "wait=20")
    wait_until(lambda: "the cluster uses the volume's key" in early.read("waiting"), "the refusal")
    assert plain.log().count("server accepted") == 1
    assert "the cluster uses the volume's key: mount without key_file" in refusal(1, key)
    assert "cannot be added by a remount" in cluster.try_mount(volume.device, f"remount,{key}", "m0").stderr
    plain.umount()

    keyed = cluster.mount(volume, 1, key, "wait=20")
    cluster.await_usable([early])
    assert f"slot 1 has key {OLD.id:016x}, and this node has key " in refusal(0)

    # the next leader would fence the client, which waits for it
    keyed.kill()
    wait_until(keyed.processes_gone, "the end of the leader")
    assert "the volume is still mounted with key" in refusal(0)
    early.kill()
    wait_until(early.processes_gone, "the end of the client")
    cluster.mount(volume, 0, "wait=20", *FAST).umount()


def test_a_volume_gets_a_key_by_the_command_that_status_names_and_rotates_it(cluster: Cluster) -> None:
    volume = cluster.volume(1, devices=2, has_intent_log=False)
    cluster.run("scoutfs", "change-kernel-hosts", "yes", volume.metadev)

    def status(mount: Mount) -> str:
        return cluster.run("scoutfs", "status", *STATUS_TIMEOUT, str(mount.directory), check=False).stdout

    member = cluster.mount(volume, 0, "wait=60")
    [command] = re.findall(r"(?m)^Traffic +open to anybody .* run: (.*)$", status(member))
    assert "has no key" in cluster.run("scoutfs", "key", "rotate", str(member.directory), check=False).stderr
    member.umount()
    cluster.run(*command.split())

    member = cluster.mount(volume, 0, "wait=60")
    reader = cluster.mount(volume, None, "ro", "wait=60")
    old = member.read("key_ids")
    new = cluster.run("scoutfs", "key", "rotate", str(reader.directory)).stdout
    assert (len(old.split()), len(new.split())) == (1, 1)
    assert old != new
    assert re.findall(r"(?m)^(?:Keys|Traffic) +(\w+)", status(member)) == new.split()
    (member.directory / "file").write_text("x")
    assert (reader.directory / "file").read_text() == "x"
    cluster.umount_all([reader, member])


def test_a_key_file_that_has_changed_is_reported(cluster: Cluster) -> None:
    path = cluster.directory / "key"
    volume = cluster.volume(1)

    def problems(mount: Mount) -> str:
        done = cluster.run("scoutfs", "status", "--check", *STATUS_TIMEOUT, str(mount.directory), check=False)
        return done.stdout if done.returncode else ""

    cluster.run("scoutfs", "key", "new", str(path))
    member = cluster.mount(volume, 0, f"key_file={path}", "wait=60")
    assert (member.started.stderr, problems(member)) == ("", "")
    cluster.run("scoutfs", "key", "add", str(path))
    assert f"the keys in {path} have changed" in problems(member)
    assert cluster.try_mount(volume.device, f"remount,key_file={path}", member.directory.name).returncode == 0
    assert problems(member) == ""
    path.unlink()
    assert "the next mount will fail" in problems(member)
