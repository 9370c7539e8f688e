"""The key on the volume: its rotation, its adoption, and the loss of its copies (spec 07 §7.7 to §7.9)."""

import socket
import ssl
from collections.abc import Callable

import pytest

from scoutfs.client.connection.client import Client
from scoutfs.format.key_record import KEY_BLKNOS, KeyRecord
from scoutfs.format.net import Command, Greeting, GreetingFlag, Header
from scoutfs.keys.current import CurrentKeys
from scoutfs.keys.files import new_key, write_key_file
from scoutfs.keys.ring import KeyRing, SharedKey
from scoutfs.keys.volume_keys import VolumeKeys, new_record
from scoutfs.member.orders import Order, Verb
from scoutfs.mount.session import preflight
from scoutfs.server.key_keeper import CHANGE_TIMEOUT
from scoutfs.storage.key_copies import erase_key_copies, read_key_copies
from tests.world import steps
from tests.world.machine import Machine
from tests.world.network import StreamSocket
from tests.world.storage import DATA, META
from tests.world.system_calls import SystemCalls
from tests.world.test_snapshots import assert_refused, snapshot
from tests.world.world import PORT, World, simulated

ROTATE = Order(Verb.ROTATE_KEY)


def copies(world: World) -> list[KeyRecord | None]:
    volume = world.volume()
    return list(read_key_copies(volume.meta, volume.fsid).values())


def stored(world: World) -> KeyRecord | None:
    return max(filter(None, copies(world)), default=None)


def key_id(record: KeyRecord) -> str:
    return f"{SharedKey(*record.keys[0]).id:016x}"


def await_settled(world: World, *hosts: Machine) -> KeyRecord:
    """Wait until both copies, and these hosts, have one key; check that the hosts work together, and return it."""

    def settled() -> KeyRecord | None:
        first, second = copies(world)
        is_settled = first is not None and first == second and first.is_settled
        return first if is_settled and all(ids(host) == [key_id(first)] for host in hosts) else None

    record = world.wait_until(settled, "a single key", 4 * CHANGE_TIMEOUT)
    steps.write(hosts[0], "file", b"%f" % (now := world.now), 60)
    assert {steps.read(host, "file", 60) for host in hosts} == {b"%f" % now}
    return record


def ids(host: Machine) -> list[str]:
    return host.control("key_ids").split()


def is_answered(calls: SystemCalls, leader: Machine, opening: bytes, is_due: Callable[[], bool] = lambda: True) -> bool:
    """Return True if the server responds to the first bytes of a connection with anything but its end.

    is_due: returns True when the bytes are to be sent
    """
    with socket.socket() as sock:
        sock.connect((leader.address, PORT))
        leader.world.wait_until(lambda: sock.peer and is_due(), "the connection", interval=0.01)
        sock.send(opening)
        try:
            return bool(sock.recv(100))
        except ConnectionError:
            return False


def tls_opening(record: KeyRecord) -> bytes:
    """Return an opening with the record's key, followed by a ClientHello."""

    key, outgoing = SharedKey(*record.keys[0]), ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        key.client_context.wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    return b"scoutkey" + key.id.to_bytes(16, "little") + outgoing.read()


def plain_greeting(world: World, flags: GreetingFlag = GreetingFlag.NONE) -> bytes:
    payload = Greeting(world.volume().fsid, 2, 0, 0xBAD, flags).build()
    return Header(1, 0, 1, len(payload), Command.GREETING).build() + payload


def tap(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Return the growing list of everything that is sent over TCP."""
    sent: list[bytes] = []
    queue = StreamSocket._queue

    def record(self: StreamSocket, segment: bytes) -> None:
        if self.family == socket.AF_INET:
            sent.append(segment)
        queue(self, segment)

    monkeypatch.setattr(StreamSocket, "_queue", record)
    return sent


def run_version_0_4(world: World, monkeypatch: pytest.MonkeyPatch) -> Callable[[Machine], None]:
    """Make all nodes ignore the volume's key, and return a function that upgrades a host by mounting it again."""
    upgraded: set[Machine] = set()
    checked_keys, flags = preflight.checked_keys, Client._flags

    def is_upgraded() -> bool:
        return world.scheduler.current.process.machine in upgraded

    def upgrade(host: Machine) -> None:
        steps.unmount(world, host)
        upgraded.add(host)
        steps.mount_all(host)

    world.has_key = False
    monkeypatch.setattr(preflight, "checked_keys", lambda *it: checked_keys(*it) if is_upgraded() else CurrentKeys())
    monkeypatch.setattr(Client, "_flags", lambda it: flags(it) & ~(GreetingFlag.VOLUME_KEY * (not is_upgraded())))
    return upgrade


@simulated
def test_a_rotation_disturbs_no_node_and_the_old_key_opens_nothing(world: World, monkeypatch) -> None:
    sent = tap(monkeypatch)
    leader, follower, client = hosts = steps.start(world, 2, 1)
    stranger, term, old = world.add_host(), steps.term(leader), stored(world)
    assert client.run(is_answered, leader, tls_opening(old))
    began = world.now
    steps.carry_out(world, client, ROTATE)
    assert world.now - began < CHANGE_TIMEOUT / 2
    assert not client.run(is_answered, leader, tls_opening(old))
    assert int(key_id(old), 16) not in steps.quorum_block(world, follower.nr).key_ids
    new = await_settled(world, *hosts)
    assert new.keys != old.keys
    assert old.keys[0][0] not in world.volume().meta.read(0, 1 << 20)
    assert world.volume().fsid.to_bytes(8, "little") not in b"".join(sent), "a greeting is readable"
    assert not client.run(is_answered, leader, plain_greeting(world))
    steps.mount_all(stranger)
    assert (steps.term(leader), steps.fenced(world)) == (term, [])
    steps.finish(world)


@pytest.mark.parametrize("victim", [0, 3], ids=["leader", "rotating host"])
@simulated
def test_a_rotation_is_completed_after_a_crash(world: World, victim: int) -> None:
    hosts = steps.start(world, 3, 1)
    old = stored(world)
    hosts[3].start(World.give_order, hosts[3], ROTATE)
    world.wait_until(lambda: not stored(world).is_settled, "the new key", interval=0.01)
    hosts.pop(victim).power_off()
    assert await_settled(world, *hosts).keys != old.keys


@simulated
def test_a_leader_that_crashes_with_an_outdated_mark_is_replaced(world: World) -> None:
    """Its mark has no key in common with the others, which must not keep them from fencing it."""
    leader, *others = steps.start(world, 3)
    leader.power_off()
    volume = world.volume()
    VolumeKeys(volume).store(volume.meta, new_record(5))
    await_settled(world, *others)
    assert steps.fenced(world) == [leader]


@simulated
def test_paused_nodes_do_not_keep_the_old_key_valid_and_catch_up(world: World) -> None:
    leader, follower, paused, client = hosts = steps.start(world, 3, 1)
    old = stored(world)
    for host in (paused, client):
        host.pause()
    steps.carry_out(world, follower, ROTATE)
    assert not follower.run(is_answered, leader, tls_opening(old))
    world.heal()
    world.wait_until(lambda: all(host.is_usable and key_id(old) not in ids(host) for host in hosts), "all nodes")
    world.sleep(10)
    assert await_settled(world, *hosts).keys != old.keys
    assert steps.await_agreement(world, leader, follower, paused) is leader


@simulated
def test_two_rotations_at_once_end_with_one_new_key(world: World) -> None:
    hosts = steps.start(world, 2, 1)
    old, term = stored(world), steps.term(hosts[0])
    jobs = [host.start(World.give_order, host, ROTATE) for host in hosts[1:]]
    assert [job.result() for job in jobs] == ["", ""]
    assert await_settled(world, *hosts).keys != old.keys
    assert (steps.term(hosts[0]), steps.fenced(world)) == (term, [])


@pytest.mark.parametrize("last", [1, 2], ids=["member", "client"])
@simulated
def test_a_volume_gets_its_key_when_the_last_host_is_upgraded(world: World, monkeypatch, last: int) -> None:
    upgrade, sent = run_version_0_4(world, monkeypatch), tap(monkeypatch)
    hosts = steps.start(world, 2, 1)
    for host in hosts:
        if host is not hosts[last]:
            upgrade(host)
    leader = steps.await_agreement(world, *hosts[:2])
    if leader is not hosts[0]:
        steps.carry_out(world, leader, Order(Verb.LEAD, hosts[0].nr))
    leader = hosts[0]
    world.sleep(5)
    assert (copies(world), world.volume().super.has_key) == ([None, None], False)
    term, rid = steps.term(leader), leader.rid
    began = world.now
    upgrade(hosts[last])
    await_settled(world, *hosts)
    assert world.now - began < CHANGE_TIMEOUT
    assert world.volume().super.has_key
    assert not hosts[2].run(is_answered, leader, plain_greeting(world))
    sent.clear()
    world.sleep(3)
    assert sent
    assert all(segment.startswith(b"\x17\x03\x03") for segment in sent), "not a TLS record"
    assert (steps.term(leader), leader.rid, steps.fenced(world)) == (term, rid, [])
    steps.finish(world)


@simulated
def test_an_adoption_closes_connections_in_plaintext(world: World) -> None:
    world.has_key = False
    world.options = steps.FAST
    leader, client = world.create(1, 1)
    steps.mount_all(leader, client)
    assert not ids(client)
    client.pause()
    world.await_log(leader, "all nodes need key")
    world.sleep(1)
    assert steps.count_in_logs("it does not use the volume's current key", leader) == 1
    client.heal()
    await_settled(world, leader, client)
    assert steps.fenced(world) == []


@pytest.mark.parametrize("step", ["record", "commit"])
@simulated
def test_an_adoption_is_completed_after_a_failover(world: World, step: str) -> None:
    world.has_key = False
    world.options = steps.FAST
    hosts = world.create(3, 1)
    for host in hosts:
        host.start_mount(f"wait=120,{steps.AUTO}")
    world.wait_until(lambda: stored(world), "the record", interval=0.0005)
    if step == "commit":
        world.wait_until(lambda: world.volume().super.has_key, "the commit", interval=0.0005)
    assert (world.volume().super.has_key, stored(world).admits_plaintext) == (step == "commit", True)
    hosts.pop(steps.quorum(world).server.slot).power_off()
    await_settled(world, *hosts)
    assert len(steps.fenced(world)) == 1


@simulated
def test_no_key_is_adopted_beside_a_key_file(world: World, tmp_path) -> None:
    write_key_file(str(tmp_path / "key"), KeyRing((new_key(),)), replace=False)
    world.has_key = False
    [host] = steps.start(world, 1, options=f"key_file={tmp_path / 'key'}")
    world.sleep(5)
    assert copies(world) == [None, None]
    assert "uses a key file" in world.order(host, ROTATE)


@simulated
def test_no_key_is_adopted_if_the_kernel_module_can_mount_the_volume(world: World) -> None:
    world.has_key = False
    [host] = steps.start(world, 1, can_fence=False)
    world.sleep(5)
    assert (copies(world), ids(host)) == ([None, None], [])


@simulated
def test_a_node_of_version_0_4_that_greets_during_the_adoption_is_refused(world: World) -> None:
    """If it were recorded, it would lose its connection for good, and be fenced."""
    world.has_key = False
    world.options = steps.FAST
    [leader] = world.create(1)
    steps.mount_all(leader)
    late = leader.start(is_answered, leader, plain_greeting(world), lambda: world.volume().super.has_key)
    assert late.result()
    world.await_log(leader, "it cannot use the volume's key")
    await_settled(world, leader)
    world.sleep(60)
    assert not steps.count_in_logs("fencing rid", leader)


@simulated
def test_running_nodes_restore_lost_copies(world: World) -> None:
    hosts = steps.start(world, 2, 1)
    record, meta = stored(world), world.volume().meta
    meta.write(KEY_BLKNOS[0] * 4096, bytes(4096))
    assert await_settled(world, *hosts) == record
    steps.unmount(world, hosts[2])
    erase_key_copies(meta)
    steps.mount_all(hosts[2])
    assert await_settled(world, *hosts) == record
    assert steps.fenced(world) == []


@simulated
def test_nodes_agree_on_a_new_key_if_all_copies_are_lost(world: World, monkeypatch) -> None:
    sent = tap(monkeypatch)
    world.options = steps.FAST
    hosts = world.create(3, 1)
    erase_key_copies(world.volume().meta)
    steps.mount_all(*hosts)
    await_settled(world, *hosts)
    assert world.volume().fsid.to_bytes(8, "little") not in b"".join(sent), "a greeting is readable"
    assert steps.fenced(world) == []


@pytest.mark.parametrize("change", ["rotation", "adoption"])
@simulated
def test_a_snapshot_from_before_the_current_key_cannot_join(world: World, change: str) -> None:
    """Its member would elect itself, and have the real leader fenced."""
    world.has_key = change == "rotation"
    world.options = steps.FAST
    live, other = world.create(2)
    steps.mount_all(live)
    copy = snapshot(world, META, DATA)
    if change == "rotation":
        steps.carry_out(world, live, ROTATE)
    await_settled(world, live)
    assert_refused(world, other, copy, "quorum_slot_nr=1")
    assert "later key" in other.command.refusal
    steps.write(live, "file")
    assert not steps.count_in_logs("fencing rid", live, other)
