"""Restored contents get only attributes, and only readers, that they have had (spec 08 §6.3)."""

import os
import stat
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from scoutfs.archive.catalog import index
from scoutfs.archive.catalog.rows import CatalogRow
from scoutfs.archive.catalog.timeline import CatalogNumber
from scoutfs.archive.restore import conflicts
from scoutfs.archive.restore.builder import EARLIER_VERSION, NO_ATTRIBUTES, OTHER_CONTENTS, OWNER_ONLY
from tests.archive.memory_volume import MemoryVolume
from tests.archive.model import ArchiveModel
from tests.archive.written_catalog import DirectoryVolume, WrittenCatalog, acl, copied, deleted, directory

ACL = "system.posix_acl_access"
CAPABILITY = "security.capability"
SETUID_CAPABILITY = struct.pack("<5I", 0x02000001, 1 << 7, 0, 0, 0)
READ_BY_9 = acl((1, 6, -1), (2, 4, 9), (4, 0, -1), (0x10, 4, -1), (0x20, 0, -1))

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="changes owners")

COMMANDS: dict[str, Callable[[DirectoryVolume], object]] = {
    "restore": lambda volume: volume.restore(),
    "merge": lambda volume: volume.restore(merge=True),
    "restore at": lambda volume: volume.restore(CatalogNumber(99)),
    "undelete": lambda volume: volume.undelete("d"),
    "undelete at": lambda volume: volume.undelete("d", at=CatalogNumber(99)),
}
each_command = pytest.mark.parametrize("command", COMMANDS.values(), ids=COMMANDS)


@pytest.fixture
def catalog(tmp_path: Path) -> WrittenCatalog:
    return WrittenCatalog(tmp_path / "target")


@pytest.fixture
def volume(tmp_path: Path, catalog: WrittenCatalog) -> DirectoryVolume:
    return DirectoryVolume(tmp_path / "volume", catalog)


def with_mode(row: CatalogRow, mode: int) -> CatalogRow:
    return row._replace(mode=stat.S_IFMT(row.mode) | mode)


def file(mode: int, parent: int = 2, **fields: Any) -> CatalogRow:
    return with_mode(copied(9, parent, "f", 7, **fields), mode)


def edited(mode: int, parent: int = 2, **fields: Any) -> CatalogRow:
    """Return the row of `file` after a change that kept its size and its mtime."""
    return file(mode, parent, is_current=False, **fields)


def attributes(path: Path) -> tuple[int, int, int, dict[str, bytes]]:
    found = path.stat()
    xattrs = {name: os.getxattr(path, name) for name in os.listxattr(path) if name != "security.selinux"}
    return stat.S_IMODE(found.st_mode), found.st_uid, found.st_gid, xattrs


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


# -- attributes of the file --------------------------------------------------------------------------------------------


@pytest.mark.long
@needs_root
@each_command
@pytest.mark.parametrize("has_index", [False, True])
@pytest.mark.parametrize("is_before_full_catalog", [False, True])
def test_an_earlier_copy_gets_the_last_attributes_that_it_had(
    catalog: WrittenCatalog, volume: DirectoryVolume, command: Any, has_index: bool, is_before_full_catalog: bool
):
    catalog.full(parent := directory(2, 1, "d"), file(0o644, uid=5))
    catalog.append(file(0o640, uid=5, gid=6, xattrs={ACL: READ_BY_9, "user.a": b"old"}))
    last = edited(0o6755, uid=7, gid=8, xattrs={CAPABILITY: SETUID_CAPABILITY, "user.b": b"new"}, retention=True)
    (catalog.full if is_before_full_catalog else catalog.append)(parent, last)
    if has_index:
        index.extend(catalog.target, 1, catalog.header.number)
    command(volume)
    assert attributes(path := volume.root / "d/f") == (0o640, 5, 6, {ACL: READ_BY_9, "user.a": b"old"})
    assert not volume.describe(path.stat().st_ino).inode.retention
    assert volume.problems == {"d/f": EARLIER_VERSION}


@each_command
def test_a_copy_does_not_get_the_attributes_of_earlier_contents(
    catalog: WrittenCatalog, volume: DirectoryVolume, command: Any
):
    """The copier describes a file as it is, and the catalog's keeper as it was last committed."""
    catalog.full(directory(2, 1, "d"), file(0o600))
    catalog.append(edited(0o644, record=""))
    command(volume)
    assert mode_of(volume.root / "d/f") == 0o600


@each_command
def test_a_chmod_of_an_unchanged_file_is_restored(catalog: WrittenCatalog, volume: DirectoryVolume, command: Any):
    catalog.full(directory(2, 1, "d"), file(0o600))
    catalog.append(file(0o644))
    command(volume)
    assert (mode_of(volume.root / "d/f"), volume.problems) == (0o644, {})


@pytest.mark.long
@needs_root
@each_command
@pytest.mark.parametrize(
    ("states", "expected"),
    [
        ([file(0o600), file(0o644)], (0o600, 0)),
        ([file(0o640), file(0o644), file(0o644)], (0o640, 0)),
        ([file(0o644), file(0o600), file(0o644)], (0o600, 0)),
        ([file(0o755), file(0o4755)], (0o755, 0)),
        ([file(0o644), file(0o640)], (0o640, 0)),
        ([file(0o640, uid=5), file(0o640, uid=5, gid=6)], (0o600, 5)),
        ([file(0o640, uid=5), file(0o640, uid=6)], (0o600, 0)),
    ],
)
def test_access_that_may_have_been_granted_after_a_store_to_a_mapping_is_not_restored(
    catalog: WrittenCatalog, volume: DirectoryVolume, command: Any, states: list[CatalogRow], expected: tuple[int, int]
):
    catalog.full(directory(2, 1, "d"), states[0])
    for state in [*states[1:], states[-1]._replace(is_current=False)]:
        catalog.append(state)
    command(volume)
    assert attributes(volume.root / "d/f")[:2] == expected


def test_a_chmod_is_restored_if_the_copy_was_still_current_long_after_it(
    catalog: WrittenCatalog, volume: DirectoryVolume
):
    catalog.full(directory(2, 1, "d"), file(0o600))
    catalog.append(file(0o644))
    catalog.append(file(0o644), time=catalog.header.time + 3600)
    catalog.append(edited(0o644))
    volume.restore()
    assert mode_of(volume.root / "d/f") == 0o644


def test_an_emptied_file_is_undeleted_with_the_mode_of_its_copy(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(directory(2, 1, "d"), file(0o600))
    catalog.append(edited(0o644)._replace(size=0))
    assert volume.undelete("d/f") == {"d/f": 7}
    assert mode_of(volume.root / "d/f") == 0o600


@needs_root
@each_command
def test_a_copy_whose_attributes_have_expired_belongs_to_root(
    catalog: WrittenCatalog, volume: DirectoryVolume, command: Any
):
    catalog.append(with_mode(copied(9, 2, "f", 8), 0o666)._replace(is_current=False))
    catalog.full(directory(2, 1, "d"), edited(0o4755, uid=7, gid=8, xattrs={"user.b": b"new"}))
    command(volume)
    assert attributes(volume.root / "d/f") == (0o600, 0, 0, {})
    assert volume.problems["d/f"] == NO_ATTRIBUTES


@each_command
@pytest.mark.parametrize("has_index", [False, True])
def test_a_file_that_was_edited_before_an_adoption_gets_the_attributes_from_the_old_volume(
    catalog: WrittenCatalog, volume: DirectoryVolume, command: Any, has_index: bool
):
    """The restore has renumbered the inodes, and its number belonged to another file with the same contents."""
    twin = with_mode(copied(20, 2, "twin", 7), 0o666)
    twin = twin._replace(record=twin.copy._replace(offset=0).build().decode())
    catalog.full(directory(2, 1, "d"), file(0o640), twin)
    catalog.adopt()
    catalog.full(directory(12, 1, "d", crtime=2), edited(0o644, 12)._replace(ino=20))
    if has_index:
        index.extend(catalog.target, 1, catalog.header.number)
    command(volume)
    assert (mode_of(volume.root / "d/f"), volume.problems) == (0o640, {"d/f": EARLIER_VERSION})


def test_a_removed_link_comes_back_with_the_mode_that_it_had(catalog: WrittenCatalog, volume: DirectoryVolume):
    private = with_mode(directory(3, 1, "private"), 0o700)
    catalog.full(directory(2, 1, "d"), private, file(0o600)._replace(names=[[2, "f"], [3, "f"]]))
    catalog.append(file(0o644, 3))
    volume.undelete("")
    assert [mode_of(volume.root / path) for path in ("d/f", "private/f")] == [0o600, 0o644]


# -- directories above the file ----------------------------------------------------------------------------------------

PRIVATE, PUBLIC = with_mode(directory(2, 1, "d"), 0o700), directory(2, 1, "d")
OTHER_PRIVATE = with_mode(directory(3, 1, "private"), 0o700)
EXPOSURES = {
    "opened": ([PRIVATE, file(0o644)], [PUBLIC, edited(0o644)]),
    "moved": ([PUBLIC, OTHER_PRIVATE, file(0o644, 3)], [edited(0o644)]),
    "moved before write-back": ([PUBLIC, OTHER_PRIVATE, file(0o644, 3)], [file(0o644)], [edited(0o644)]),
    "opened before write-back": ([PRIVATE, file(0o644)], [PUBLIC, file(0o644)], [edited(0o644)]),
    "linked": ([PUBLIC, OTHER_PRIVATE, file(0o644, 3)], [edited(0o644)._replace(names=[[3, "f"], [2, "f"]])]),
    "directory moved": ([OTHER_PRIVATE, directory(2, 3, "d"), file(0o644)], [PUBLIC, edited(0o644)]),
    "directory replaced": ([with_mode(directory(3, 1, "d"), 0o700), file(0o644, 3)], [PUBLIC]),
    "replaced by rename": (
        [PRIVATE, file(0o644)],
        [PUBLIC, deleted(9), copied(10, 2, "f", record="", is_current=False)],
    ),
}


@pytest.mark.long
@each_command
@pytest.mark.parametrize("exposure", EXPOSURES)
def test_contents_that_a_directory_protected_stay_protected(
    catalog: WrittenCatalog, volume: DirectoryVolume, command: Any, exposure: str
):
    before, *after = EXPOSURES[exposure]
    catalog.full(*before)
    for rows in after:
        catalog.append(*rows)
    command(volume)
    assert (mode_of(volume.root / "d"), mode_of(volume.root / "d/f")) == (0o755, 0o600)
    assert OWNER_ONLY in volume.problems["d/f"]


def test_a_link_in_a_public_directory_does_not_share_the_inode_of_a_protected_one(
    catalog: WrittenCatalog, volume: DirectoryVolume
):
    catalog.full(PUBLIC, OTHER_PRIVATE._replace(names=[[1, "a"]]), file(0o644, 3))
    catalog.append(edited(0o644)._replace(names=[[3, "f"], [2, "f"], [2, "g"]]))
    volume.restore()
    assert [mode_of(volume.root / path) for path in ("a/f", "d/f")] == [0o644, 0o600]
    assert (volume.root / "d/f").samefile(volume.root / "d/g")


@each_command
def test_a_move_that_admits_nobody_keeps_the_mode(catalog: WrittenCatalog, volume: DirectoryVolume, command: Any):
    catalog.full(with_mode(PUBLIC, 0o750), directory(3, 2, "old"), file(0o644, 3))
    catalog.append(PRIVATE, directory(4, 2, "new"), edited(0o644, 4))
    command(volume)
    assert (mode_of(volume.root / "d/new/f"), volume.problems) == (0o644, {"d/new/f": EARLIER_VERSION})


def with_acl(mode: int, *named: tuple[int, int, int], group: int = 7) -> CatalogRow:
    """Return the directory `d` with an ACL that has the entries `named`, each (tag, permissions, ID)."""
    entries = sorted([(1, 7, -1), (4, group, -1), (0x10, mode >> 3 & 7, -1), (0x20, mode & 7, -1), *named])
    return with_mode(directory(2, 1, "d", xattrs={ACL: acl(*entries)}), mode)


ACL_CHANGES = {
    "user removed": (with_acl(0o770, (2, 7, 8), (2, 7, 9)), with_acl(0o770, (2, 7, 8)), 0o644),
    "group removed": (with_acl(0o770, (8, 5, 8)), with_mode(PUBLIC, 0o770), 0o644),
    "mask narrowed": (with_acl(0o770, (2, 7, 8)), with_acl(0o710, (2, 7, 8)), 0o644),
    "always open": (with_acl(0o775, (2, 7, 8)), with_acl(0o775, (2, 7, 9)), 0o644),
    "user added": (with_acl(0o770, (2, 7, 8)), with_acl(0o770, (2, 7, 8), (2, 1, 9)), 0o600),
    "group added": (with_mode(PUBLIC, 0o770), with_acl(0o770, (8, 5, 8)), 0o600),
    "mask widened": (with_acl(0o740, (2, 7, 8)), with_acl(0o770, (2, 7, 8)), 0o600),
    "user no longer denied": (with_acl(0o770, (2, 0, 8)), with_mode(PUBLIC, 0o770), 0o600),
    "group no longer denied": (with_acl(0o775, (8, 0, 8)), PUBLIC, 0o600),
    "member of a denied group": (with_acl(0o775, group=0), with_acl(0o775, (8, 5, 8), group=0), 0o600),
    "empty mask disables the ACL": (with_acl(0o755, (2, 0, 8)), with_acl(0o705, (2, 0, 8)), 0o600),
    "malformed": (directory(2, 1, "d", xattrs={ACL: b"?"}), PUBLIC, 0o600),
}


@pytest.mark.parametrize("change", ACL_CHANGES)
def test_acls_of_directories_are_compared_by_whom_they_admit(
    catalog: WrittenCatalog, volume: DirectoryVolume, change: str
):
    before, after, expected = ACL_CHANGES[change]
    catalog.full(before, file(0o644))
    catalog.append(after, edited(0o644))
    volume.restore()
    assert mode_of(volume.root / "d/f") == expected


def test_an_unchanged_file_keeps_its_mode_in_an_opened_directory(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(PRIVATE, file(0o644))
    catalog.append(PUBLIC)
    volume.restore()
    assert (mode_of(volume.root / "d/f"), volume.problems) == (0o644, {})


def test_a_file_is_not_exposed_by_a_directory_that_was_opened_before_its_deletion_was_noticed(
    catalog: WrittenCatalog, volume: DirectoryVolume
):
    catalog.full(PRIVATE, file(0o644))
    catalog.append(PUBLIC)
    volume.undelete("d/f")
    assert mode_of(volume.root / "d/f") == 0o600


@pytest.mark.parametrize("command", ["merge", "undelete", "undelete at"])
@pytest.mark.parametrize("opening", ["mode", "acl"])
def test_an_existing_directory_that_is_more_open_exposes_nothing(
    catalog: WrittenCatalog, volume: DirectoryVolume, command: str, opening: str
):
    catalog.full(with_mode(PUBLIC, 0o750), file(0o2644, xattrs={ACL: READ_BY_9}))
    (volume.root / "d").mkdir()
    (volume.root / "d").chmod(0o750)
    if opening == "mode":
        (volume.root / "d").chmod(0o755)
    else:
        os.setxattr(volume.root / "d", ACL, acl((1, 7, -1), (2, 5, 9), (4, 5, -1), (0x10, 5, -1), (0x20, 0, -1)))
    COMMANDS[command](volume)
    assert attributes(volume.root / "d/f") == (0o600, os.geteuid(), os.getegid(), {})
    assert volume.problems == {"d/f": OWNER_ONLY}


# -- conflicts ---------------------------------------------------------------------------------------------------------


def rolled_back(model: ArchiveModel, **fields: int) -> int:
    """Return a file whose copy has `fields`, and whose inode and contents a repair has taken back."""
    ino = model.write("d/a")
    model.volume.set_hidden(ino, {b"user.old": b""})
    model.write("d/a", "blocks")
    model.volume.set_hidden(ino, {b"user.old": None, b"user.new": b""})
    model.volume.set_inode(ino, **fields)
    model.copy([ino])
    model.repair(ino, "write")
    model.catalog()
    return ino


def take_copy(model: ArchiveModel, ino: int) -> tuple[int, int, list[bytes]]:
    assert list(conflicts.resolve(model.volume, [ino], "copy")) == [(ino, None)]
    inode, xattrs, *_ = model.volume.nodes[ino]
    return stat.S_IMODE(inode.mode), inode.uid, [name for name in xattrs if name.startswith(b"user.")]


def test_a_copy_that_replaces_another_version_brings_its_attributes(model: ArchiveModel):
    ino = rolled_back(model, mode=stat.S_IFREG | 0o640, uid=5)
    assert take_copy(model, ino) == (0o640, 5, [b"user.new"])


def test_a_copy_that_replaces_another_version_is_not_exposed_by_its_directory(model: ArchiveModel):
    model.write("d/other")
    model.volume.set_inode(parent := model.volume.entries(1)[b"d"], mode=stat.S_IFDIR | 0o700)
    ino = rolled_back(model, uid=5)
    model.volume.set_inode(parent, mode=stat.S_IFDIR | 0o755)
    assert take_copy(model, ino) == (0o600, 5, [b"user.new"])


def test_a_merge_attaches_no_copy_to_other_contents_with_another_mode(model: ArchiveModel):
    model.volume.set_inode(old := model.write("a"), mode=stat.S_IFREG | 0o600)
    model.copy([old])
    new = MemoryVolume(model.host)
    new.link(ino := new.create(stat.S_IFREG | 0o644), 1, b"a")
    new.write(ino, b"x" * model.volume.inode(old).size)
    new.set_inode(ino, mtime=model.volume.inode(old).mtime)
    assert model.restore_to(new, merge=True) == {"a": OTHER_CONTENTS}
