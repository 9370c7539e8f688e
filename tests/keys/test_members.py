"""Agents with keys, and strangers that send from the address of a slot (spec 07 §7.4, §7.5).

Each attack also runs against members without keys, where it must succeed.
"""

import contextlib
import hashlib
import hmac
import socket
import struct
from collections.abc import Iterable
from pathlib import Path

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from scoutfs.format.mark import Mark
from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.format.superblock import SuperFlag
from scoutfs.keys.datagrams import DatagramVerdict, MemberRun, Sealer
from scoutfs.keys.ring import KeyRing, SharedKey
from scoutfs.network.socket_owners import PeerCheck
from scoutfs.quorum.key_rules import refusal
from scoutfs.storage.confirmations import confirm
from scoutfs.storage.volume import SUPER_OFFSET
from tests.keys.rings import NEW, OLD, OTHER, holding
from tests.quorum.members import Disk, Member, datagram, free_config, inline, peer, running, until

EITHER = pytest.mark.parametrize("keys", [(OLD,), ()], ids=["key", "plain"])
Keys = tuple[SharedKey, ...]
TIMEOUT = 2.0


class Tap:
    """UDP socket of a member on a network that a stranger records, and can send into with any source address."""

    def __init__(self, sock: socket.socket, wire: list[tuple[tuple, tuple, bytes]]) -> None:
        self.sock, self.wire, self.address = sock, wire, sock.getsockname()
        self.fileno, self.close = sock.fileno, sock.close
        self.injected: list[tuple[bytes, tuple]] = []

    def sendto(self, data: bytes, to: tuple) -> int:
        self.wire.append((self.address, to, data))
        return self.sock.sendto(data, to)

    def recvfrom(self, size: int) -> tuple[bytes, tuple]:
        return self.injected.pop(0) if self.injected else self.sock.recvfrom(size)

    def inject(self, data: bytes, source: tuple) -> None:
        self.injected.append((data, source))
        self.sock.sendto(b"", self.address)  # wakes the agent


class Cluster:
    def __init__(self, directory: Path, slots: Iterable[int] = (0, 1, 2)) -> None:
        self.disk, self.config = Disk(directory), free_config(slots)
        self.wire: list[tuple[tuple, tuple, bytes]] = []
        self.taps: dict[int, Tap] = {}

    def member(self, slot: int, keys: Keys, rid: int = 0) -> Member:
        def wrap(sock: socket.socket) -> Tap:
            self.taps[slot] = Tap(sock, self.wire)
            return self.taps[slot]

        held = holding(*keys)
        return Member(
            self.disk, self.config, slot, rid=rid, heartbeat_timeout=TIMEOUT, run_sync=inline, wrap=wrap, keys=held
        )

    def recorded(self, sender: int, receiver: int, kind: MessageType) -> list[bytes]:
        ends = self.taps[sender].address, self.taps[receiver].address
        found = [data for *between, data in self.wire if tuple(between) == ends and data[24] == kind]
        assert found
        return found

    def inject(self, data: bytes, sender: int, receiver: int) -> None:
        address = self.config.slots[sender]
        self.taps[receiver].inject(data, (address.address, address.port))


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    # as on separate hosts, where the owners of the ports are unknown
    monkeypatch.setattr(PeerCheck, "refusal_of_member", lambda self, address: "")
    return Cluster(tmp_path)


async def elected(members: list[Member]) -> list[Member]:
    """Wait for a leader whose heartbeats all hear; return the members, the leader first."""
    await until(
        lambda: sum(bool(member.counted().get("quorum_recv_heartbeat")) for member in members) == len(members) - 1
    )
    await until(lambda: any(member.leads for member in members))
    return sorted(members, key=lambda member: not member.leads)


@EITHER
async def test_a_stranger_cannot_vote(cluster: Cluster, keys: Keys, autojump_clock):
    lonely = cluster.member(0, keys)
    async with running(lonely):
        for _ in range(30):
            await trio.sleep(0.1)
            # a member that was killed has left these terms in its block
            cluster.inject(datagram(cluster.disk, MessageType.VOTE, cluster.disk.block(0).greatest_term, 1), 1, 0)
    assert bool(lonely.server.log) == (not keys)


@EITHER
async def test_a_stranger_cannot_depose_the_leader(cluster: Cluster, keys: Keys, autojump_clock):
    members = [cluster.member(slot, keys) for slot in (0, 1)]
    async with running(*members):
        leader, _ = await elected(members)
        forged = datagram(cluster.disk, MessageType.VOTE, leader.status.term + 1, 2)
        sealer = Sealer()
        sealer.own, sealer.runs = (
            MemberRun.of(cluster.disk.block(2)),
            {leader.slot: MemberRun.of(cluster.disk.block(leader.slot))},
        )
        for data in (forged, sealer.seal(KeyRing((OTHER,)), leader.slot, forged)):
            cluster.inject(data, 2, leader.slot)
        await trio.sleep(TIMEOUT)
        assert ("stop" in leader.server.log) == (not keys)
        assert sum("failed authentication" in text for _, text in leader.lines) == len(keys)


@pytest.mark.long
@EITHER
@pytest.mark.parametrize("restart", [False, True], ids=["running", "restarted"])
async def test_replayed_heartbeats_do_not_keep_a_dead_leader_alive(
    cluster: Cluster, keys: Keys, restart: bool, autojump_clock
):
    members = [cluster.member(slot, keys) for slot in (0, 1, 2)]
    async with running(*members) as nursery:
        leader, *followers = await elected(members)
        await trio.sleep(6 * TIMEOUT)
        leader.kill()
        if restart:
            # as after the death of the member process: the rid stays, and the counters are lost
            for follower in followers:
                follower.kill()
            await trio.testing.wait_all_tasks_blocked()
            followers = [cluster.member(follower.slot, keys, follower.rid) for follower in followers]
            for follower in followers:
                await nursery.start(follower.run)
        recordings = [cluster.recorded(leader.slot, each.slot, MessageType.HEARTBEAT) for each in followers]
        for heartbeats in zip(*recordings):
            for follower in followers:
                for data in heartbeats:
                    cluster.inject(data, leader.slot, follower.slot)
            await trio.sleep(0.1)
        assert any(follower.leads for follower in followers) == bool(keys)


async def test_a_copy_from_another_address_does_not_invalidate_the_real_datagram(cluster: Cluster, autojump_clock):
    members = [cluster.member(slot, (OLD,)) for slot in (0, 1)]
    async with running(*members):
        leader, follower = await elected(members)
        tap, send = cluster.taps[follower.slot], cluster.taps[leader.slot].sendto

        def send_after_a_copy(data: bytes, to: tuple) -> int:
            tap.inject(data, ("127.0.0.9", 1))
            return send(data, to)

        cluster.taps[leader.slot].sendto = send_after_a_copy
        before = follower.counted()["quorum_recv_heartbeat"]
        await until(lambda: follower.counted()["quorum_recv_heartbeat"] > before + 5, 1.0)


async def test_a_new_member_receives_the_next_heartbeat(cluster: Cluster, autojump_clock):
    members = [cluster.member(0, (OLD,)), cluster.member(1, (NEW, OLD))]
    async with running(*members) as nursery:
        await elected(members)
        late = cluster.member(2, (NEW, OLD))
        await nursery.start(late.run)
        await until(lambda: late.counted().get("quorum_recv_heartbeat"), 0.2)


@pytest.mark.parametrize(
    ("ours", "theirs"), [((OLD,), ()), ((), (OLD,)), ((OLD,), (OTHER,))], ids=["plain", "key", "wrong"]
)
async def test_a_member_without_the_key_of_the_leader_leaves(tmp_path: Path, ours: Keys, theirs: Keys, autojump_clock):
    """With two slots, it would elect itself."""
    cluster = Cluster(tmp_path, (0, 1))
    leader = cluster.member(0, ours)
    async with running(leader) as nursery:
        await until(lambda: leader.leads and Event.FENCE in cluster.disk.block(0).events)
        other = cluster.member(1, theirs)
        await nursery.start(other.run)
        await trio.sleep(3 * TIMEOUT)
        assert other.result.startswith("no common key: the leader in slot 0 has")
        assert (other.server.log, cluster.disk.block(1).may_be_running) == ([], False)
        assert (leader.leads, len(leader.server.log)) == (True, 1)


@pytest.mark.parametrize("delay", [0.0, 0.1, 0.2, 0.3])
async def test_one_of_two_members_starting_together_with_different_keys_leads(
    tmp_path: Path, delay: float, autojump_clock
):
    cluster = Cluster(tmp_path, (0, 1))
    members = [cluster.member(0, (OLD,)), cluster.member(1, ())]
    async with running(members[0]) as nursery:
        await trio.sleep(delay)
        await nursery.start(members[1].run)
        await trio.sleep(3 * TIMEOUT)
        assert sorted((member.leads, member.result == "running") for member in members) == [
            (False, False),
            (True, True),
        ]


def test_a_node_must_share_a_key_with_every_member(cluster: Cluster):
    def begun(slot: int, *keys: SharedKey, leads: bool = False):
        mark = Mark(slot + 1, key_ids=KeyRing(keys).ids)
        block = cluster.disk.block(slot).updated(Event.BEGIN, slot + 1, 0, 0, mark)
        return block.updated(Event.ELECT, slot + 1, 99, 0) if leads else block

    with contextlib.closing(cluster.disk.open()) as volume:
        blocks = {0: begun(0, NEW, OLD, leads=True), 1: begun(1, NEW), 2: begun(2)}
        assert refusal(volume, blocks, holding(NEW)) == ""
        assert f"slot 1 has key {NEW.id:016x}, and this node has key {OLD.id:016x}" in refusal(
            volume, blocks, holding(OLD)
        )
        assert refusal(volume, blocks, holding()).endswith("confirm-dead -m DEVICE 0000000000000001 0000000000000002")
        confirm(volume.meta, volume.fsid, volume.super.quorum_config, [1, 2])
        assert refusal(volume, blocks, holding()) == ""
        assert "slot 2 has no key" in refusal(volume, blocks, holding(NEW))


def test_a_key_is_refused_only_if_the_kernel_module_leads_or_the_volume_has_kernel_hosts(cluster: Cluster):
    def text(*keys: SharedKey) -> str:
        return refusal(volume, {slot: cluster.disk.block(slot) for slot in range(3)}, holding(*keys))

    with contextlib.closing(cluster.disk.open()) as volume:
        cluster.disk.change(1, (Event.BEGIN, 0xB, 0), (Event.TERM, 0xB, 7))
        assert text(OLD) == "", "its mount was aborted, or waits in vain"
        cluster.disk.change(1, (Event.ELECT, 0xB, 7))
        assert "the leader in slot 1 runs the kernel module" in text(OLD)
        assert "without key_file" not in text(OLD)
        cluster.disk.change(1, (Event.STOP, 0xB, 7), (Event.END, 0xB, 7))
        assert text(OLD) == ""
        volume.super.raw.flags |= SuperFlag.KERNEL_HOSTS.value
        volume.meta.write(SUPER_OFFSET, volume.super.build())
        assert ("change-kernel-hosts no" in text(OLD), text()) == (True, "")


@EITHER
async def test_a_member_with_a_key_warns_about_the_kernel_module(cluster: Cluster, keys: Keys, autojump_clock):
    members = [cluster.member(slot, keys) for slot in (0, 1)]
    async with running(*members):
        leader, _ = await elected(members)
        cluster.disk.change(2, (Event.BEGIN, 0xB, 0))
        await trio.sleep(5)
        assert sum("slot 2 runs the kernel module" in text for _, text in leader.lines) == len(keys)


@EITHER
async def test_datagrams_and_blocks_match_the_specification(cluster: Cluster, keys: Keys, autojump_clock):
    member = cluster.member(0, keys)
    with peer(cluster.config, 1):
        cluster.disk.change(1, (Event.BEGIN, 0xB, 0))
        async with running(member):
            await until(lambda: cluster.wire)
    message = Message(cluster.disk.block(0).greatest_term, MessageType.REQUEST_VOTE, 0).build(cluster.disk.fsid)
    behind_mark = cluster.disk.raw()[4096 + 280 + 144 : 2 * 4096]
    if not keys:
        assert (cluster.wire[0][2], any(behind_mark)) == (message, False)
        return
    begins = [cluster.disk.block(slot).event(Event.BEGIN) for slot in (0, 1)]
    runs = member.rid ^ begins[0].ts, begins[0].write_nr, 0xB ^ begins[1].ts, begins[1].write_nr
    body = message + struct.pack("<5Q", *runs, 1)
    secret = hmac.new(OLD.private, b"scoutfs datagrams", hashlib.sha256).digest()
    assert cluster.wire[0][2] == body + hmac.new(secret, body, hashlib.sha256).digest()[:16]
    assert behind_mark[:8] == hmac.new(OLD.private, b"scoutfs key id" + OLD.certificate, hashlib.sha256).digest()[:8]


def _pair() -> tuple[Sealer, Sealer]:
    sender, receiver = Sealer(), Sealer()
    sender.own, receiver.own = MemberRun(1, 10), MemberRun(2, 20)
    sender.runs[1] = receiver.own
    return sender, receiver


def test_a_node_that_begins_again_in_a_cleared_block_has_a_different_run():
    first, second = (MemberRun.of(QuorumBlock(1, 0).updated(Event.BEGIN, 0xB, 0, ts)) for ts in (5, 6))
    assert first != second


def test_modified_or_truncated_datagrams_are_rejected():
    (sender, receiver), ring = _pair(), KeyRing((OLD,))
    sealed = sender.seal(ring, 1, bytes(32))
    for at in range(len(sealed)):
        assert receiver.check(ring, 0, sealed[:at]) is DatagramVerdict.FORGED
        assert (
            receiver.check(ring, 0, sealed[:at] + bytes([sealed[at] ^ 1]) + sealed[at + 1 :]) is DatagramVerdict.FORGED
        )
    receiver.runs[0] = MemberRun(3, 11)
    assert receiver.check(ring, 0, sealed) is DatagramVerdict.STALE
    receiver.runs[0] = MemberRun(3, 9)
    assert receiver.check(ring, 0, sealed) is DatagramVerdict.FRESH


@given(st.lists(st.integers(0, 5)))
def test_each_datagram_is_accepted_at_most_once(order: list[int]):
    (sender, receiver), ring = _pair(), KeyRing((NEW, OLD))
    sealed = [sender.seal(ring, 1, bytes(32)) for _ in range(6)]
    fresh = [nr for nr in order if receiver.check(KeyRing((OLD,)), 0, sealed[nr]) is DatagramVerdict.FRESH]
    assert fresh == [nr for at, nr in enumerate(order) if nr > max(order[:at], default=-1)]
