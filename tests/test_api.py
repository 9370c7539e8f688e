"""Public Python API: its documentation runs, and is complete."""

import doctest
import inspect
import io
import os
import re
from collections.abc import Iterator
from pathlib import Path, PurePath

import pytest

from scoutfs import api
from tests.kernel_images import unpack_volume

DOCUMENT = Path(__file__).parents[1] / "docs/reference/api.md"


def test_the_examples_of_the_documentation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    meta, data = unpack_volume("rich-v2-merged", tmp_path)
    meta.rename(tmp_path / "meta.img")
    data.rename(tmp_path / "data.img")
    monkeypatch.chdir(tmp_path)
    result = doctest.testfile(str(DOCUMENT), module_relative=False, optionflags=doctest.ELLIPSIS)
    assert result.attempted > 20
    assert not result.failed


def test_documented_methods_exist():
    table = DOCUMENT.read_text().partition("## All methods")[2]
    names = set(re.findall(r"(\w+)\(", table)) - {"help"}
    assert len(names) > 20
    for name in names:
        assert getattr(api.Filesystem, name).__doc__, name


PROMISED = {
    api: """
        BlockedCall ChangedWhileRead DamagedBlock DamagedItem DataExtent DirectoryEntry FileUse Filesystem INODE_BYTES
        IndexedInode Inode InodeIndexType LIMIT_PRIO Link MountedVolume NotFound OfflineError QuotaOwner REACHED_PRIO
        ReleaserRank Rule ScoutfsError SpacePlan SpaceReport SpaceRequest Statfs TREE_XATTR Total
        charged_bytes extra_metadata limit_rule limited_owner recall_reserve walk""",
    api.Filesystem: """
        acl close contents data_segments extents getxattr inode last_stable_seq links listxattr lookup open orphans
        parent paths quota_rules read readdir readlink refresh resolve search_xattrs statfs totals walk_inodes
        xattr_index xattrs""",
    api.MountedVolume: """
        add_quota_rule changes commit data_space delete_quota_rule describe describe_all extents fail_waiters indexed
        open own_inode punch_offline quota_rules quota_version read release set_attributes set_hidden stage sync totals
        uses waiters want_recall await_shortage serve_space""",
    api.Inode: "data_seq data_version flags ino meta_seq mode offline_blocks online_blocks proj size",
    api.InodeIndexType: "DATA_SEQ META_SEQ",
    api.Statfs: "free_data_blocks free_files",
    api.DirectoryEntry: "ino name",
    api.Visited: "inode path",
    api.AclEntry: "perm tag",
    api.Total: "count name total",
}
"""The names that the document shows.  Removing one breaks programs, and needs a line in the changelog."""


@pytest.mark.parametrize("owner", PROMISED, ids=lambda owner: owner.__name__)
def test_the_promised_names_exist(owner):
    present = {*dir(owner), *inspect.get_annotations(owner)}
    assert set(PROMISED[owner].split()) - present == set()


def test_the_names_in_the_tables_of_the_document_are_promised():
    rows = "".join(line for line in DOCUMENT.read_text().splitlines() if line.startswith("|"))
    assert set(re.findall(r"`(\w+)[`(]", rows)) - set(" ".join(PROMISED.values()).split()) == set()


def test_every_function_has_a_signature():
    """Editors and `help` evaluate the annotations, in which a method can hide a module of the same name."""
    public = [getattr(api, name) for name in api.__all__]
    methods = [member for each in public if inspect.isclass(each) for member in vars(each).values()]
    functions = list(filter(inspect.isfunction, public + methods))
    assert api.Filesystem.quota_rules in functions
    for function in functions:
        assert inspect.signature(function) is not None


def test_every_name_has_a_docstring():
    for name in api.__all__:
        text = getattr(api, name).__doc__
        assert text, name
        # the text that a class without a docstring gets
        assert not text.startswith(f"{name}("), name


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Iterator[api.Filesystem]:
    meta, data = unpack_volume("rich-v2-merged", tmp_path_factory.mktemp("api"))
    with api.Filesystem.open(data, meta) as opened:
        yield opened


def test_every_name_may_be_given_as_str_or_path(files: api.Filesystem):
    visits = list(api.walk(files, files.resolve(PurePath("/names")), PurePath("/names")))
    assert any(not visited.name.isascii() for visited in visits)
    for visited in visits:
        assert files.resolve(os.fsdecode(visited.path), follow=False) == visited.inode
    assert files.lookup(1, "files") == files.lookup(1, b"files")
    ino = files.resolve("/xattrs/acl").ino
    assert files.getxattr(ino, "system.posix_acl_access") == files.getxattr(ino, b"system.posix_acl_access")


def test_a_file_object_behaves_like_an_ordinary_file_with_the_same_contents(files: api.Filesystem, tmp_path: Path):
    inode = files.resolve("/files/sparse")
    with (tmp_path / "copy").open("w+b") as copy, files.open(inode.ino) as file:
        for offset, data in files.contents(inode.ino):
            os.pwrite(copy.fileno(), data, offset)
        copy.truncate(inode.size)
        for offset, whence in [(0, 0), (-3, 1), (2**20 - 5, 0), (2**30 + 4000, 0), (-7, 2), (9, 2)]:
            assert file.seek(offset, whence) == copy.seek(offset, whence)
            assert (file.read(200_000), file.tell()) == (copy.read(200_000), copy.tell())
        with pytest.raises(OSError, match="Invalid argument"):
            file.seek(-inode.size - 1, os.SEEK_END)
        with pytest.raises(io.UnsupportedOperation):
            file.write(b"x")
    with pytest.raises(ValueError, match="closed"):
        file.read()


def test_a_file_object_reads_up_to_the_first_offline_byte(files: api.Filesystem):
    ino = files.resolve("/archive/rel_mid").ino
    with pytest.raises(api.OfflineError) as offline:
        files.read(ino, 0, 2**20)
    with files.open("/archive/rel_mid") as file:
        assert file.read(offline.value.offset) == files.read(ino, 0, offline.value.offset) != b""
        with pytest.raises(api.OfflineError):
            file.read()


@pytest.mark.parametrize(
    ("path", "mode", "error"),
    [("/files", "rb", api.IsADirectory), ("/nothing", "rb", api.NotFound), ("/files/sz7", "r+b", ValueError)],
)
def test_open_refuses_invalid_paths_and_modes(files: api.Filesystem, path: str, mode: str, error: type[Exception]):
    with pytest.raises(error):
        files.open(path, mode)
