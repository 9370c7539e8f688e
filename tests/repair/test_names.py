"""The names that a repair makes up are legal, and are not in use."""

import stat
import struct

import pytest

from scoutfs.format.dirent import NAME_MAX, DirentType
from scoutfs.format.hashes import dirent_name_hash
from scoutfs.format.keys import FsType, Key, Zone
from tests.fsck.corruption import SMALL, Corruption
from tests.fsck.damage import DAMAGE
from tests.fsck.damage.registry import inodes, others
from tests.repair.test_damage import repair
from tests.repair.trees import ROOT, files

pytestmark = pytest.mark.long

_UNUSED_POS = 1000


def link_into_root(c: Corruption, names: list[bytes]) -> list[int]:
    """Add the names to the root in this order, each for a different file; return the inode numbers."""
    inos = inodes(c, stat.S_IFREG)[-len(names) :]
    for pos, (name, ino) in enumerate(zip(names, inos, strict=True), _UNUSED_POS):
        name_hash = dirent_name_hash(name)
        by_name = Key(Zone.FS, ROOT, FsType.DIRENT, name_hash, pos)
        for key in (by_name, *others(by_name, ino)):
            c.put(key, struct.pack("<QQQB7x", ino, name_hash, pos, DirentType.REG) + name)
    return inos


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([b"a/b", b"a\0b", b"a_b"], [b"a_b~2", b"a_b~1", b"a_b"]),
        ([b"a_b", b"a/b"], [b"a_b", b"a_b~1"]),
        ([b"a~1", b"a", b"a"], [b"a~1", b"a~2", b"a"]),
        ([b"n" * NAME_MAX] * 2, [b"n" * (NAME_MAX - 8) + b"~1", b"n" * NAME_MAX]),
    ],
    ids=["illegal twice", "illegal and taken", "suffix taken", "longest"],
)
def test_new_names_are_legal_and_displace_no_intact_name(before: list[bytes], after: list[bytes]) -> None:
    c = Corruption(SMALL)
    inos = link_into_root(c, before)
    assert not repair(c).after.report.errors
    found = files(c.meta, c.data)
    assert [found[b"/%s/" % name]["ino"] for name in after] == inos


def test_lost_and_found_gets_an_unused_name() -> None:
    c = Corruption(SMALL)
    DAMAGE["file_without_a_name"].do(c)
    inos = link_into_root(c, [b"lost+found", b"lost+found~1"])
    assert not repair(c).after.report.errors
    found = files(c.meta, c.data)
    assert [found[path]["ino"] for path in (b"/lost+found/", b"/lost+found~1/")] == inos
    assert any(path.startswith(b"/lost+found~2/#") for path in found)
