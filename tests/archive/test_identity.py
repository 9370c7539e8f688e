"""Records, the policy and notes count only on the inode and the volume for which they were written (spec 08 §1, §3)."""

import json

from scoutfs.archive.files.lock_files import ROOT_INO
from scoutfs.archive.files.policy import XATTR
from tests.archive.memory_volume import MemoryVolume
from tests.archive.model import RECORD, ArchiveModel


def make_old(model: ArchiveModel, ino: int) -> None:
    """Give a file the record that version 0.2.0 would have written."""
    words = model.volume.nodes[ino].xattrs[RECORD].split()
    model.volume.set_hidden(ino, {RECORD: b" ".join(words[:11])})


def test_a_record_is_not_valid_on_another_inode(model: ArchiveModel):
    model.add_copied("a")
    model.copy_attributes("a", "b")
    assert model.state(model.ino("b")) == "new"


def test_a_record_is_not_valid_on_another_volume(model: ArchiveModel):
    ino = model.add_copied("a")
    words = model.volume.nodes[ino].xattrs[RECORD].split()
    words[11] = b"0" * 16
    model.volume.set_hidden(ino, {RECORD: b" ".join(words)})
    assert model.state(ino) == "new"


def test_a_record_without_an_inode_number_is_valid_except_on_a_duplicate(model: ArchiveModel):
    make_old(model, model.add_copied("a"))
    model.copy_attributes("a", "b")
    assert [model.state(model.ino(path)) for path in "ab"] == ["copied", "new"]


def test_a_duplicate_is_not_restored_from_the_copy_of_its_original(model: ArchiveModel):
    model.add_copied("a")
    model.copy_attributes("a", "b")
    model.catalog()
    other = MemoryVolume(model.host)
    assert model.restore_to(other) == {"b": "not restored: it had no copy"}


def test_a_volume_with_copied_attributes_has_no_policy_and_no_notes(model: ArchiveModel):
    model.add_released("a")
    other = model.copy_volume()
    assert other.stored_policy is None
    assert other.note("head") == {}
    model.check()


def test_a_policy_without_an_fsid_gets_one_on_the_first_write(model: ArchiveModel):
    volume = model.volume
    fields = json.loads(volume.nodes[ROOT_INO].xattrs[XATTR])
    old = {name: value for name, value in fields.items() if name not in ("fsid", "hold", "scrub")} | {"generation": 1}
    volume.set_hidden(ROOT_INO, {XATTR: json.dumps(old).encode()})
    volume.commit()
    ino = model.add_copied("a")
    assert volume.policy.fsid == volume.fsid
    assert model.state(ino) == "copied"
