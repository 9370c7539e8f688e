"""New mounts beside another host with their initiator or their address; tests/hosts has real clones."""

import itertools
import struct
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from scoutfs import cli
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import HostIdentity, Registration
from scoutfs.format.mark import Mark, MemberFeature
from scoutfs.format.quorum import Event
from scoutfs.format.twins import InitiatorUse, build_initiators, initiator_id, initiator_offset, parse_initiators
from scoutfs.mount.cluster import duplicate_hosts
from scoutfs.mount.cluster.device_key import register_key
from scoutfs.storage import Volume, questions
from tests.reservation_model import TARGETS, Initiator
from tests.storage.test_reservations import Mount, Storage, is_reserved

HERE, ELSEWHERE = "127.0.0.1", "192.0.2.2"


@pytest.fixture
def storage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Storage]:
    monkeypatch.setenv("SCOUTFS_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setattr(questions, "ANSWER_TIMEOUT", 0.05)
    monkeypatch.setattr(questions, "_POLL", 0.01)
    monkeypatch.setattr(duplicate_hosts, "is_local", lambda address: address == HERE)
    storage = Storage(tmp_path)
    assert storage.mkfs() == 0
    yield storage
    storage.reset()


def mount(storage: Storage, rid: int, path: str, address: str = HERE) -> Volume:
    volume = storage.open(Initiator(storage.target, path))
    register_key(volume, rid, address)
    return volume


def begin(volume: Volume, slot: int, rid: int) -> None:
    volume.write_quorum_block(
        volume.read_quorum_block(slot).updated(Event.BEGIN, rid, 0, 0, Mark(rid, MemberFeature.HAND_OVER))
    )


def answers(monkeypatch: pytest.MonkeyPatch, volume: Volume, rid: int) -> None:
    """Let a mount look for the question once whenever a new mount pauses."""

    async def look() -> None:
        ended = trio.Event()

        async def sleep(seconds: float) -> None:
            ended.set()

        monkeypatch.setattr(duplicate_hosts, "trio", SimpleNamespace(sleep=sleep))
        await duplicate_hosts.answer_questions(volume, rid, ended)

    monkeypatch.setattr(questions, "ANSWER_TIMEOUT", 5.0)
    monkeypatch.setattr(questions, "time", SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: trio.run(look)))


@pytest.mark.parametrize("login", ["b/1", "b/2"])
@pytest.mark.parametrize("is_fenced", [False, True])
def test_a_clone_gets_no_key_while_its_original_may_write(storage: Storage, login: str, is_fenced: bool) -> None:
    leader = Mount(storage, 1, "a")
    mount(storage, 2, "b/1", ELSEWHERE)
    if is_fenced:
        leader.key.fence(0, 2)
    clone = storage.open(host := Initiator(storage.target, login))
    seen: set[int] = set()
    host.before = lambda: seen.update(storage.target.registered())
    with pytest.raises(ScoutfsError, match=f"initiator name b of node {2:016x} at {ELSEWHERE}.* confirm-dead -f"):
        register_key(clone, 3, HERE)
    assert seen == storage.target.registered() == ({1} if is_fenced else {1, 2})

    assert cli.main(["confirm-dead", "-f", "-m", storage.paths[0], f"{2:016x}"]) == 0
    mount(storage, 4, login)
    assert is_reserved(storage, login) == [False, False]


def test_the_error_for_a_cloned_nvme_host_id_says_where_to_change_it(storage: Storage) -> None:
    storage.target.traits = TARGETS["nvmet"]
    mount(storage, 2, "b/1", ELSEWHERE)
    with pytest.raises(ScoutfsError, match=f"has the host ID b of node {2:016x} .* in /etc/nvme/hostid;"):
        mount(storage, 3, "b/2")
    assert storage.target.registered() == {2}


def test_an_initiator_name_is_free_after_an_unmount_or_for_the_same_address(storage: Storage) -> None:
    first = mount(storage, 1, "b/1", ELSEWHERE)
    assert first.key is not None
    first.key.leave()
    mount(storage, 2, "b/1")
    mount(storage, 3, "b/1")
    assert storage.target.registered() == {3}


def test_a_host_with_a_new_address_proves_that_its_node_is_dead(storage: Storage) -> None:
    fsid = mount(storage, 1, "b/1", ELSEWHERE).fsid
    Registration.create(fsid=fsid, rid=1, address=ELSEWHERE).release(clean=False)
    mount(storage, 2, "b/1")
    assert storage.target.registered() == {2}


def test_a_lost_record_of_an_initiator_is_written_again(storage: Storage) -> None:
    volume = mount(storage, 1, "b/1", ELSEWHERE)
    assert volume.key is not None
    volume.data.write(initiator_offset(initiator_id("b")), bytes(4096))
    volume.key.keep()
    assert volume.key.initiator_uses() == {"b": (1, ELSEWHERE)}


def test_the_key_of_another_address_is_kept_on_a_path_without_a_name(storage: Storage) -> None:
    begin(Mount(storage, 2, "b1").volume, 1, 2)
    with pytest.raises(ScoutfsError, match=f"has the initiator or host ID of node {2:016x} at {ELSEWHERE}"):
        register_key(storage.open(Initiator(storage.target, "b1", "b2")), 3, HERE)
    assert [disk.keys for disk in storage.target.disks.values()] == [{"b1": 2}] * 2


@pytest.mark.parametrize("login", ["b/1", "b/2", "c/1"])
def test_a_clone_with_the_same_address_keeps_the_key_of_a_live_node(
    storage: Storage, monkeypatch: pytest.MonkeyPatch, login: str
) -> None:
    Mount(storage, 1, "a")
    original = mount(storage, 2, "b/1")
    begin(original, 1, 2)
    copied = Registration.create(
        fsid=original.fsid, rid=2, address=HERE, host=replace(HostIdentity.current(), boot_id="other")
    )
    copied.release(clean=False)
    with monkeypatch.context() as patch:
        answers(patch, original, 2)
        with pytest.raises(ScoutfsError, match=f"node {2:016x} is alive on another host"):
            mount(storage, 3, login)
    assert storage.target.registered() == {1, 2}
    mount(storage, 4, login)
    assert storage.target.registered() == {1, 4}


@pytest.mark.parametrize("living", [1, 5])
def test_nodes_that_share_a_block_are_all_asked(storage: Storage, monkeypatch: pytest.MonkeyPatch, living: int) -> None:
    volume = storage.open()
    answers(monkeypatch, volume, living)
    monkeypatch.setattr(questions.time, "monotonic", itertools.count().__next__)
    assert questions.ask(volume.meta, [1, 5])[living]


def test_a_slot_is_refused_only_while_its_member_answers(storage: Storage, monkeypatch: pytest.MonkeyPatch) -> None:
    member, newcomer = storage.open(), storage.open()
    begin(member, 0, 7)
    with monkeypatch.context() as patch:
        answers(patch, member, 7)
        duplicate_hosts.check_slot_is_free(newcomer, 1, 8)
        duplicate_hosts.check_slot_is_free(member, 0, 7)
        with pytest.raises(ScoutfsError, match="is alive on another host"):
            duplicate_hosts.check_slot_is_free(newcomer, 0, 8)
    duplicate_hosts.check_slot_is_free(newcomer, 0, 8)


def test_the_layout_of_initiators() -> None:
    uses = {1: InitiatorUse(2, "10.0.0.3"), 4: InitiatorUse(5, "fd00::6"), 7: InitiatorUse(8, "")}
    raw = build_initiators(uses, 9)
    assert raw[:48] == b"SCINITIA" + struct.pack("<3Q", 9, 1, 2) + bytes(10) + b"\xff\xff\x0a\0\0\x03"
    assert (len(raw), parse_initiators(raw, 9), parse_initiators(raw, 10)) == (4096, uses, {})
    many = {number: InitiatorUse(number, "") for number in range(1, 200)}
    assert list(parse_initiators(build_initiators(many, 9), 9)) == list(range(73, 200))
