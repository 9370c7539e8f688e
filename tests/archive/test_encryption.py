"""The jobs and commands of the archiver on an encrypted archive (spec 08 §10)."""

import errno
import gzip
import json
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from scoutfs import cli
from scoutfs.api import ScoutfsError
from scoutfs.archive import administration
from scoutfs.archive.catalog.catalog import CatalogKeeper
from scoutfs.archive.files.contents import BadCopy, PackReader
from scoutfs.archive.files.lock_files import RECORDS, ROOT_INO
from scoutfs.archive.files.policy import DAY, XATTR, Policy
from scoutfs.archive.files.volume import open_target
from scoutfs.archive.jobs import collector, copier, expiry, recall, releaser
from scoutfs.archive.jobs.pipeline import copy_and_release
from scoutfs.archive.restore import restore
from scoutfs.archive.targets import packs
from scoutfs.archive.targets.cipher import ArchiveKey
from scoutfs.archive.targets.targets import MARKER, ColdObject, TargetError
from scoutfs.tools.archive.keys import save_key
from tests.archive.memory_host import Killed, MemoryHost
from tests.archive.memory_volume import MemoryVolume
from tests.archive.model import place_of
from tests.archive.test_cipher import KEY, decoded

URL = "s3://first"


class Encrypted:
    """Volume in memory with an encrypted archive."""

    def __init__(self, host: MemoryHost) -> None:
        self.host, self.store, self.volume = host, host.store(URL), MemoryVolume(host)
        saved: list[ArchiveKey] = []
        administration.init(self.volume, URL, ["scrub=100%"], save_key=saved.append)
        (self.key,) = saved
        self.files: dict[str, bytes] = {}
        CatalogKeeper(self.volume).update()

    def write(self, *names: str) -> list[int]:
        for name in names:
            self.files[name] = Random(name).randbytes(140_000)
            self.volume.link(ino := self.volume.create(stat.S_IFREG | 0o644), ROOT_INO, name.encode())
            self.volume.write(ino, self.files[name])
        self.volume.commit()
        return [self.volume.paths()[name] for name in names]

    def release(self, *names: str) -> list[int]:
        list(copy_and_release(self.volume, inos := self.write(*names)))
        assert not any(self.volume.inode(ino).online_blocks for ino in inos)
        return inos

    def restore(self, volume: MemoryVolume, key: ArchiveKey | None, *, merge: bool = False) -> list[str]:
        problems: list[str] = []
        restore.restore(volume, URL, "", None, lambda _, text: problems.append(text), key=key, merge=merge)
        return list(filter(None, problems))

    def lose_key(self) -> None:
        self.volume.remove_note(f"key.{self.key.archive}")
        self.volume._target = None  # as in a new process

    def rounds(self, *intervals: int) -> None:
        for days in intervals:
            self.host.clock.true_time += days * DAY
            collector.collect(self.volume)


@pytest.fixture
def host() -> Iterator[MemoryHost]:
    with (made := MemoryHost()).installed():
        yield made


@pytest.fixture
def site(host: MemoryHost) -> Encrypted:
    return Encrypted(host)


def recalled(volume: MemoryVolume) -> dict[str, bytes]:
    list(recall.recall_all(volume, list(volume.paths().values())))
    return {path: volume.read(ino) for path, ino in volume.paths().items()}


def test_every_object_is_encrypted_and_none_has_the_key(site: Encrypted, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(expiry, "REPACK_GAIN", 0)
    ino = site.release("kept", *"abcd")[0]
    first = place_of(site.volume, ino)[0]
    for name in "abcd":
        site.volume.unlink(ROOT_INO, name.encode())
    site.volume.commit()
    seen = {}
    for days in 0, 31, 2, 31, 2, 31, 2:
        site.rounds(days)
        seen |= site.store.data
    assert first not in site.store.data, "the pack was repacked, condemned and deleted"
    del seen[MARKER]
    assert {name.partition("/")[0] for name in seen} == {"packs", "catalog", "index", "condemned"}
    for name, stored in seen.items():
        data = decoded(site.key.secret, name, stored)
        text = gzip.decompress(data) if name.endswith(".gz") else data
        assert site.key.secret.hex().encode() not in text
    assert recalled(site.volume) == {"kept": site.files["kept"]}


def test_the_key_and_the_target_restore_everything(site: Encrypted):
    site.release("a", "b")
    new = MemoryVolume(site.host)
    with pytest.raises(TargetError, match="is encrypted: add --recovery-key"):
        site.restore(new, None)
    with pytest.raises(TargetError, match=f"wrong key: .* {KEY.archive}, .*{site.key.archive}"):
        site.restore(new, KEY)
    assert (new.stored_policy, new.notes("key.")) == (None, {})
    assert site.restore(new, site.key) == site.restore(new, None, merge=True) == []
    administration.adopt(new)
    site.volume = new
    site.release("c")
    site.host.store("s3://second").data.update(site.store.data)
    site.host.store("s3://second").times.update(site.store.times)
    administration.change(new, ["target=s3://second"])
    site.store.data.clear()
    assert recalled(new) == site.files


def test_a_target_cannot_deny_the_encryption(site: Encrypted):
    site.release("a")
    del site.store.data[MARKER]
    site.store.data = {name: decoded(site.key.secret, name, stored) for name, stored in site.store.data.items()}
    site.store.data[MARKER] = site.key.archive.encode()
    for volume, key in (MemoryVolume(site.host), site.key), (site.volume, None):
        with pytest.raises(TargetError, match="not encrypted"):
            site.restore(volume, key, merge=True)
    with pytest.raises(TargetError, match="another archive"):
        list(copier.copy(site.volume, site.write("b")))
    site.lose_key()
    with pytest.raises(TargetError, match="lost the key"):
        site.restore(site.volume, None, merge=True)
    assert not site.volume.note("restore"), "no restore was begun from the plain catalog"


def test_nothing_is_written_without_the_key_which_the_recovery_key_puts_back(site: Encrypted):
    site.release("a")
    site.lose_key()
    before = dict(site.store.data)
    with pytest.raises(TargetError, match="lost the key of its archive: put it back"):
        list(copier.copy(site.volume, site.write("b")))
    with pytest.raises(ScoutfsError, match="wrong key"):
        administration.try_key(site.volume, KEY)
    assert site.store.data == before
    site.store.throttled = ("catalog/",)
    with pytest.raises(TargetError, match="SlowDown"):
        administration.try_key(site.volume, site.key)
    assert not site.volume.note(f"key.{site.key.archive}")["tried"]
    assert recalled(site.volume) == site.files
    site.store.throttled = ()
    assert administration.try_key(site.volume, site.key) is False
    assert site.volume.note(f"key.{site.key.archive}")["tried"]


def test_only_an_encrypted_policy_has_a_field_that_the_previous_release_refuses(site: Encrypted):
    plain = json.loads(Policy("a", URL).build())
    assert json.loads(site.volume.nodes[ROOT_INO].xattrs[XATTR]).keys() - plain.keys() == {"is_encrypted"}


def test_a_changed_byte_costs_only_the_copies_in_its_chunk(site: Encrypted):
    list(copier.copy(site.volume, inos := site.write(*"abcd")))
    pack, span = place_of(site.volume, inos[0])
    site.store.flip(pack, span.start + 100)
    outcomes = dict(releaser.verify(site.volume, inos))
    assert isinstance(error := outcomes.pop(inos[0]), BadCopy)
    assert f"{pack} has been changed" in str(error)
    assert not any(outcomes.values())
    record = packs.CopyRecord.parse(site.volume.nodes[inos[3]].xattrs[b"scoutfs.hide.archive.1"])
    assert list(PackReader(site.volume).cold_objects(record)) == []


def test_an_audit_replaces_a_damaged_copy_and_outlasts_other_damage(site: Encrypted, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(expiry, "REPACK_GAIN", 0)
    list(copier.copy(site.volume, inos := site.write("a")))
    site.release(*"bcde", "kept")
    for name in "bcde":
        site.volume.unlink(ROOT_INO, name.encode())
        del site.files[name]
    site.volume.commit()
    damaged = site.store.names("packs")
    for name in damaged:
        site.store.flip(name, 2000)
    for days in 0, 31, 2, 31, 2:
        site.rounds(days)
        for name in site.store.names("condemned") + site.store.names("index"):
            site.store.truncate(name, 40)
    site.rounds(31, 2, 2)
    assert set(damaged).isdisjoint(site.store.data)
    assert list(releaser.verify(site.volume, inos)) == [(inos[0], None)]
    assert recalled(site.volume) == site.files


def test_a_restore_reports_a_changed_catalog_and_goes_on(site: Encrypted):
    site.release("a")
    site.release("b")
    site.store.flip(last := site.store.names("catalog")[-1], 50)
    (problem,) = site.restore(new := MemoryVolume(site.host), site.key)
    assert f"{last} has been changed" in problem
    assert recalled(new) == {"a": site.files["a"]}


def test_a_cold_pack_is_thawed(site: Encrypted):
    (ino,) = site.release("a")
    site.store.are_packs_cold = True
    ((_, error),) = recall.recall_all(site.volume, [ino])
    assert isinstance(error, ColdObject)
    assert site.store.thaws == site.store.names("packs")
    site.store.are_packs_cold = False
    assert recalled(site.volume) == site.files


# -- init --------------------------------------------------------------------------------------------------------------


def test_there_is_no_archive_until_the_recovery_key_is_saved(host: MemoryHost):
    def fail(key: ArchiveKey) -> None:
        raise OSError(errno.ENOSPC, "full")

    with pytest.raises(OSError, match="full"):
        administration.init(volume := MemoryVolume(host), URL, [], save_key=fail)
    assert (volume.stored_policy, host.store(URL).data) == (None, {})


@pytest.mark.parametrize(("first", "second"), [(True, True), (True, False), (False, True)])
@pytest.mark.parametrize("step", ["put scoutfs-archive", "put condemned/"])
def test_an_interrupted_init_can_be_repeated_either_way(host: MemoryHost, first: bool, second: bool, step: str):
    def kill() -> None:
        raise Killed

    volume, saved = MemoryVolume(host), list[ArchiveKey]()
    with host.once(step, kill), suppress(Killed):
        administration.init(volume, URL, [], save_key=saved.append if first else None)
    volume.lose_power()
    administration.init(volume, URL, [], save_key=saved.append if second else None)
    assert len(set(saved)) == 1
    assert (volume.policy.is_encrypted, len(volume.notes("key."))) == (second, second)
    assert volume.key(volume.policy.archive) == (saved[0] if second else None)


def test_the_key_is_stored_only_where_no_user_can_read_it(host: MemoryHost):
    volume = MemoryVolume(host)
    volume.set_inode(volume._lock_files[RECORDS], mode=stat.S_IFREG | 0o644)
    with pytest.raises(ScoutfsError, match="other users could read the key"):
        administration.init(volume, URL, [], save_key=[].append)
    assert volume.notes("key.") == {}


def test_a_recovery_key_is_private_and_replaces_no_file(tmp_path: Path):
    for _ in range(2):
        save_key(str(path := tmp_path / "key"), KEY)
    with pytest.raises(ScoutfsError, match="exists, and is never replaced"):
        save_key(str(path), ArchiveKey.new())
    assert (path.read_text(), stat.S_IMODE(path.stat().st_mode)) == (KEY.build(), 0o600)


# -- decrypt -----------------------------------------------------------------------------------------------------------


def test_decrypt_turns_a_pack_into_a_tar_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsysbinary: pytest.CaptureFixture[bytes]
):
    def decrypt(source: Path, *words: str, key: str = "key") -> tuple[int, bytes, str]:
        status = cli.main(["archive", "decrypt", "--recovery-key", key, str(source), *words])
        out, err = capsysbinary.readouterr()
        return status, out, err.decode()

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(packs, "OBJECT_SIZE", 100_000)
    Path("target").mkdir()
    target = open_target(Policy(KEY.archive, str(tmp_path / "target"), is_encrypted=True), KEY)
    target.put_marker()
    data = Random(0).randbytes(250_000)
    for number in range(3):
        target.put(packs.object_name("a" * 32, number), [data[number * 100_000 :][:100_000]])
    save_key("key", KEY)
    save_key("wrong", ArchiveKey.new())
    first, _, last = sorted(Path("target/packs").iterdir())
    assert decrypt(first) == (0, data, "")
    assert json.loads(decrypt(first, "-o", "out", "--json")[1]) == {"file": "out", "size": len(data)}
    assert "never replaced" in decrypt(first, "-o", "out")[2]
    assert Path("out").read_bytes() == data
    assert "wrong key" in decrypt(first, key="wrong")[2]

    first, last = (Path("downloads", it.name) for it in (first, last))
    Path("target/packs").rename("downloads")
    assert decrypt(first) == (0, data, "")
    assert "either the key is wrong" in decrypt(first, key="wrong")[2]
    last.write_bytes(last.read_bytes()[:-1])
    assert f"{last.name} has been changed" in decrypt(first)[2]
    last.unlink()
    status, _, error = decrypt(first, "-o", "part")
    assert (status, f"{last.name} is missing" in error, Path("part").exists()) == (1, True, False)
