"""Encrypted objects have the format of spec 08 §10, and a reader notices every change to them."""

import errno
import hashlib
import hmac
import re
import secrets
from pathlib import Path
from random import Random

import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from hypothesis import given
from hypothesis import strategies as st

from scoutfs.api import ScoutfsError
from scoutfs.archive.targets.cipher import ArchiveKey
from scoutfs.archive.targets.encrypted import EncryptedTarget, marker_of
from scoutfs.archive.targets.targets import MARKER, DamagedObject, TargetError
from scoutfs.tools.archive.keys import read_key
from tests.archive.memory_target import MemoryStore, MemoryTarget, flipped

PLAIN, STORED = 65536, 65584
KEY = ArchiveKey(bytes(range(32)))
DATA = Random(0).randbytes(3 * PLAIN + 100)
NAME = "packs/one"


def new_target() -> tuple[EncryptedTarget, MemoryStore]:
    store = MemoryStore(lambda: 0, lambda step: None)
    target = EncryptedTarget(MemoryTarget(store, "s3://bucket", marker_of(KEY.archive)), KEY)
    target.put_marker()
    return target, store


def hkdf(secret: bytes, salt: bytes, info: str) -> bytes:
    return hmac.digest(hmac.digest(salt, secret, "sha256"), info.encode() + b"\1", "sha256")


def decoded(secret: bytes, name: str, stored: bytes) -> bytes:
    """Decrypt an object as the specification says, with none of the product's code."""
    archive, data = hkdf(secret, b"", "scoutfs-encrypted-1 name")[:8].hex(), b""
    subkey = hkdf(secret, stored[:32], f"scoutfs-encrypted-1 object {archive} {name}")
    for number in range(len(stored) // STORED + 1):
        chunk = stored[number * STORED :][:STORED]
        assert chunk[:32] == stored[:32]
        nonce = number.to_bytes(11, "big") + bytes([len(chunk) < STORED])
        decryptor = Cipher(algorithms.AES(subkey), modes.GCM(nonce, chunk[-16:])).decryptor()
        data += decryptor.update(chunk[32:-16]) + decryptor.finalize()
    return data


def test_the_vector_of_the_specification(monkeypatch: pytest.MonkeyPatch):
    section = (Path(__file__).parents[2] / "docs/spec/08-archive.md").read_text().partition("Test vector")[2]
    vector = dict(re.findall(r"^    (\w+) +(\S+)$", section, re.MULTILINE))
    secret, name = bytes.fromhex(vector["key"]), vector["name"]
    stored = bytes.fromhex(vector["salt"] + vector["sealed"])
    assert decoded(secret, name, stored) == b"hello"
    assert (KEY.secret, KEY.archive) == (secret, vector["archive"])
    monkeypatch.setattr(secrets, "token_bytes", lambda size: bytes.fromhex(vector["salt"]))
    target, store = new_target()
    target.put(name, [b"hello"])
    assert store.data.pop(name) == stored
    target.put(name, [bytes(PLAIN)])
    assert hashlib.sha256(store.data[name]).hexdigest() == vector["long"]
    assert decoded(secret, name, store.data[name]) == bytes(PLAIN)
    assert store.data[MARKER] == f"{vector['archive']} scoutfs-encrypted-1\n".encode()


near_a_border = st.builds(lambda chunks, more: max(chunks * PLAIN + more, 0), st.integers(0, 3), st.integers(-2, 99))


@given(near_a_border, st.sampled_from([5000, PLAIN, PLAIN + 1, len(DATA)]), near_a_border, st.none() | near_a_border)
def test_any_range_takes_one_request(size: int, step: int, offset: int, length: int | None):
    target, store = new_target()
    data, offset = DATA[:size], min(offset, size)
    target.put(NAME, (data[at : at + step] for at in range(0, size, step)))
    assert decoded(KEY.secret, NAME, store.data[NAME]) == data
    assert [it.size for it in target.list("packs")] == [size]
    assert b"".join(target.get(NAME, offset, length)) == data[offset:][:length]
    assert target.requests["get"] == 1
    assert store.downloads[0] <= (size if length is None else length) + 2 * STORED


def test_a_name_that_is_used_again_gets_another_subkey():
    target, store = new_target()
    target.put(NAME, [DATA])
    first = store.data.pop(NAME)
    target.put(NAME, [DATA])
    assert store.data[NAME][32:100] != first[32:100]
    store.data[NAME] = first[:STORED] + store.data[NAME][STORED:]
    with pytest.raises(DamagedObject):
        list(target.get(NAME))


CHANGES = {
    "salt": lambda stored: flipped(stored, 0),
    "later salt": lambda stored: flipped(stored, STORED),
    "data": lambda stored: flipped(stored, STORED + 100),
    "tag": lambda stored: flipped(stored, len(stored) - 1),
    "cut by a byte": lambda stored: stored[:-1],
    "cut between chunks": lambda stored: stored[: 2 * STORED],
    "emptied": lambda stored: b"",
    "extended": lambda stored: stored + b"\0",
    "reordered": lambda stored: stored[STORED : 2 * STORED] + stored[:STORED] + stored[2 * STORED :],
    "chunk left out": lambda stored: stored[:STORED] + stored[2 * STORED :],
    "plain": lambda stored: DATA,
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("length", [None, len(DATA)])
def test_a_changed_object_gives_an_error_and_no_wrong_byte(change: str, length: int | None):
    target, store = new_target()
    target.put(NAME, [DATA])
    store.data[NAME] = CHANGES[change](store.data[NAME])
    received = bytearray()
    with pytest.raises(DamagedObject, match=f"s3://bucket/{NAME} has been changed or truncated at byte"):
        any(map(received.extend, target.get(NAME, 0, length)))
    assert DATA.startswith(received)


def test_an_object_is_bound_to_its_name():
    target, store = new_target()
    target.put(NAME, [DATA])
    store.data["packs/other"] = store.data[NAME]
    with pytest.raises(DamagedObject):
        list(target.get("packs/other", PLAIN, 1))


def test_a_faulty_transfer_is_repeated_from_the_bad_chunk():
    target, store = new_target()
    target.put(NAME, [DATA])
    answers = [store.data[NAME], flipped(store.data[NAME], 2 * STORED + 50)]
    store.step = lambda step: store.data.update({NAME: answers.pop()})
    assert b"".join(target.get(NAME, 7)) == DATA[7:]
    assert store.downloads[1] == store.downloads[0] - 2 * STORED


def test_another_archive_is_not_mistaken_for_damage():
    target, store = new_target()
    store.data = {MARKER: KEY.archive.encode(), NAME: DATA}
    with pytest.raises(TargetError, match="another archive") as error:
        list(target.get(NAME))
    assert error.value.errno == errno.ENODEV


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", " \t\n\n  "])
def test_a_recovery_key_is_read_as_people_save_it(tmp_path: Path, encoding: str, line_end: str):
    typed = KEY.build().partition("\n")[2].upper().replace("\n", "\N{NO-BREAK SPACE}")
    for text in KEY.build().replace("\n", line_end), typed, KEY.build().replace("\n", " "):
        (path := tmp_path / "key").write_bytes(text.encode(encoding))
        assert read_key(str(path)) == KEY


def test_a_mistyped_key_is_told_from_a_wrong_one_and_never_shown():
    with pytest.raises(ScoutfsError, match=r"^the recovery key is damaged or mistyped\D*$"):
        ArchiveKey.parse(KEY.build().replace("1e1f", "1e1e"))
    with pytest.raises(ScoutfsError, match="not the recovery key"):
        ArchiveKey.parse(KEY.build()[:-3])
    assert repr(KEY) == "ArchiveKey()"
