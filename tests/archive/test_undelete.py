"""`undelete` finds the same files with and without indexes, and with them reads little (spec 08 §6.1)."""

import os
from pathlib import Path
from random import Random
from typing import Any

import pytest

from scoutfs.archive.catalog import catalog as catalog_module
from scoutfs.archive.catalog import index, search
from scoutfs.archive.catalog.history import CHANGED_LINK, OTHER_OWNER
from scoutfs.archive.catalog.timeline import CatalogNumber
from scoutfs.archive.restore import restore
from scoutfs.archive.restore.builder import EARLIER_VERSION, EXISTS, FOREIGN_DIRECTORY
from tests.archive.written_catalog import (
    START,
    DirectoryVolume,
    WrittenCatalog,
    copied,
    damage,
    deleted,
    directory,
    names_of,
    uncopied,
)


@pytest.fixture
def catalog(tmp_path: Path) -> WrittenCatalog:
    return WrittenCatalog(tmp_path / "target")


@pytest.fixture
def volume(tmp_path: Path, catalog: WrittenCatalog) -> DirectoryVolume:
    return DirectoryVolume(tmp_path / "volume", catalog)


@pytest.fixture
def objects_read(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    numbers = []
    read = catalog_module.read
    monkeypatch.setattr(catalog_module, "read", lambda target, number: numbers.append(number) or read(target, number))
    return numbers


@pytest.fixture(autouse=True)
def small_indexes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index, "PAGE_ENTRIES", 16)
    monkeypatch.setattr(index, "ENTRIES_MAX", 300)


def index_all(catalog: WrittenCatalog, at_least: int = 0) -> list[Path]:
    index.extend(catalog.target, 1, catalog.header.number, at_least=at_least)
    return sorted(catalog.path.glob("index/*"))


def busy_tree(catalog: WrittenCatalog) -> None:
    """Write home/N/M for 100 directories; like the copier, each object repeats the directories above its files."""
    catalog.full()
    for number in range(100):
        ino = 100 + 10 * number
        files = (copied(ino + each, ino, str(each)) for each in range(1, 4))
        catalog.append(directory(2, 1, "home"), directory(ino, 2, str(number)), *files)


@pytest.mark.long
@pytest.mark.parametrize(("path", "count"), [("home/42/2", 1), ("home/42", 3)])
def test_undeleting_a_file_or_small_tree_reads_few_objects(
    catalog: WrittenCatalog, volume: DirectoryVolume, objects_read: list[int], path: str, count: int
):
    busy_tree(catalog)
    index_all(catalog)
    objects_read.clear()
    catalog.target.requests.clear()
    volume.locked = None
    assert len(volume.undelete(path)) == count
    assert len(objects_read) <= 4
    assert catalog.target.requests["get"] < 150
    assert (volume.root / "home").stat().st_mode == 0o40755


@pytest.mark.long
@pytest.mark.parametrize("harm", ["delete", "truncate", "zero"])
def test_a_bad_index_only_costs_time(catalog: WrittenCatalog, volume: DirectoryVolume, harm: str):
    busy_tree(catalog)
    for path in index_all(catalog):
        if harm == "delete":
            path.unlink()
        elif harm == "truncate":
            os.truncate(path, 16 * 20 + 16)  # exactly one page
        else:
            path.write_bytes(bytes(path.stat().st_size))
    assert volume.undelete("home/42/2") == {"home/42/2": 1}
    assert not volume.problems


def test_no_index_covers_a_damaged_object(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full()
    good = (path := catalog.append(copied(2, 1, "f"))).read_bytes()
    catalog.append()
    damage(path)
    index_all(catalog)
    assert volume.undelete("f") == {}
    assert path.name in volume.problems[""]
    path.write_bytes(good)
    assert volume.undelete("f") == {"f": 1}


def test_extend_waits_for_enough_objects_and_reads_none_twice(catalog: WrittenCatalog, objects_read: list[int]):
    catalog.full()
    assert index_all(catalog, at_least=1 << 20) == []
    for _ in range(98):
        catalog.append()
    assert [path.name for path in index_all(catalog, at_least=1 << 20)] == ["000000000001-000000000100"]
    index_all(catalog)
    assert objects_read == list(range(1, 101))


def test_prune_leaves_only_the_indexes_of_objects_that_exist(catalog: WrittenCatalog):
    for _ in range(5):
        catalog.full(copied(2, 1, "f"))
        indexes = index_all(catalog)
    os.truncate(indexes[2], 10)
    index.prune(catalog.target, 4, 9)
    assert sorted(catalog.path.glob("index/*")) == [indexes[1], indexes[3]]


def test_an_emptied_file_comes_back_from_its_last_copy(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(copied(2, 1, "f", 7))
    catalog.full(uncopied(2, 1, "f", size=0))
    catalog.append(deleted(2))
    index_all(catalog)
    assert volume.undelete("f") == {"f": 7}
    assert volume.problems == {"f": EARLIER_VERSION}


def test_a_file_whose_copy_is_missing_is_not_created(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(file := copied(2, 1, "f"))
    catalog.pack_of(file).unlink()
    assert volume.undelete("f") == {}
    assert "its copy is missing" in volume.problems["f"]


def test_each_listed_version_can_be_undeleted(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(directory(2, 1, "before"), lost := copied(3, 2, "f", 1))
    catalog.append(uncopied(3, 2, "f", 2))
    catalog.append(copied(3, 2, "f", 2))
    catalog.append(copied(4, 2, "f", 3), deleted(3), time=catalog.header.time)
    catalog.append(directory(2, 1, "after"), uncopied(4, 2, "f", 4))
    catalog.pack_of(lost).unlink()
    index_all(catalog)
    listed = restore.versions(volume, names_of("after/f"), None, volume.report)
    assert listed == [
        (1, START + 60, 1, False),
        (4, START + 240, 2, True),
        (5, START + 240, 3, True),
        (6, START + 360, 4, False),
    ]
    for version in listed[1:3]:
        assert volume.undelete("after/f", at=CatalogNumber(version.number)) == {"after/f": version.size}
        (volume.root / "after/f").unlink()


def test_versions_are_distinguished_by_copy_not_by_timestamp(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(copied(2, 1, "f", version=1))
    catalog.append(copied(2, 1, "f", version=2))
    catalog.append(copied(2, 1, "f", version=2, mtime=77))
    assert [version.number for version in restore.versions(volume, (b"f",), None, volume.report)] == [1, 3]


def test_undelete_at_a_time_omits_files_missing_from_the_full_catalog(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(copied(2, 1, "gone"), copied(3, 1, "kept"))
    catalog.full(copied(3, 1, "kept"))
    assert volume.undelete("", at=START + 1000) == {"kept": 1}


OTHER_USER = os.geteuid() + 1


def undelete_to(volume: DirectoryVolume, to: str, *paths: str) -> dict[str, int]:
    volume.undelete()
    restore.undelete(volume, {old: names_of(to) + old[-1:] for old in map(names_of, paths)}, None, volume.report)
    return volume.sizes()


def test_no_file_is_undeleted_into_a_directory_with_a_different_owner(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(directory(2, 1, "d", uid=OTHER_USER), directory(3, 2, "below"), copied(4, 3, "secret"))
    (taken := volume.root / "d").mkdir()
    taken.chmod(0o755)
    for path in ("", "d", "d/below", "d/below/secret"):
        assert (volume.undelete(path), volume.problems) == ({}, {"d": FOREIGN_DIRECTORY})
    assert (volume.restore(merge=True), volume.problems) == ({}, {"d": FOREIGN_DIRECTORY})
    assert undelete_to(volume, "d", "d/below/secret") == {"d/secret": 1}
    volume.set_attributes(taken.stat().st_ino, crtime=2)  # the old one, after a chown
    assert "d/below/secret" in volume.undelete("d")


def test_directories_of_different_owners_are_not_merged(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(directory(2, 1, "d", uid=OTHER_USER), copied(3, 2, "secret"))
    catalog.append(deleted(2), deleted(3), directory(4, 1, "d"), copied(5, 4, "first"))
    catalog.append(deleted(4), deleted(5), directory(6, 1, "d"), copied(7, 6, "second"))
    assert volume.undelete("d", all_deleted=True) == {"d/first": 1, "d/second": 1}
    assert volume.problems == {"d": OTHER_OWNER}


def test_a_file_is_undeleted_through_its_own_parent_directories(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(directory(2, 1, "d", uid=OTHER_USER), directory(3, 2, "below"), copied(4, 3, "secret"))
    catalog.append(*map(deleted, (2, 3, 4)), directory(5, 1, "d"), directory(6, 5, "below"), copied(7, 6, "own"))
    assert (volume.undelete("d/below"), volume.problems) == ({"d/below/own": 1}, {"d/below": OTHER_OWNER})
    assert volume.undelete("d/below/own", "d/below/secret") == {"d/below/own": 1}
    assert volume.problems == {"d/below/own": EXISTS, "d": FOREIGN_DIRECTORY}


def test_removed_links_come_back_and_renamed_ones_do_not(catalog: WrittenCatalog, volume: DirectoryVolume):
    def linked(ino: int, *names: tuple[int, str], **fields: Any) -> Any:
        return copied(ino, 0, "", ino, **fields)._replace(names=list(map(list, names)))

    catalog.full(directory(2, 1, "one"), directory(3, 1, "two"), copied(4, 2, "moved"))
    catalog.append(*(linked(ino, (2, name), (3, name)) for ino, name in enumerate(["a", "tmp", "changed", "saved"], 5)))
    catalog.append(linked(4, (3, "moved"), (3, "link")), linked(5, (3, "a")), linked(6, (2, "final"), (3, "tmp")))
    catalog.append(linked(7, (3, "changed"), mtime=99), copied(9, 2, "saved", 9))
    catalog.append(linked(8, (3, "saved")))
    index_all(catalog)
    assert volume.undelete("one", at=START + 1000) == {"one/final": 6, "one/saved": 9}
    (volume.root / "one/saved").unlink()
    assert volume.undelete("one") == {"one/a": 5, "one/final": 6, "one/saved": 9}
    assert volume.problems == {"one/changed": CHANGED_LINK}
    (volume.root / "one/a").unlink()
    assert "one/a" in volume.undelete("one/a")


def test_a_removed_link_does_not_get_later_contents_with_the_same_mtime(
    catalog: WrittenCatalog, volume: DirectoryVolume
):
    both = copied(4, 0, "", 4)._replace(names=[[2, "f"], [3, "f"]])
    catalog.full(directory(2, 1, "public"), directory(3, 1, "private"), both)
    catalog.append(copied(4, 3, "f", 9, mtime=both.mtime))
    assert volume.undelete("public") == {}
    assert volume.problems == {"public/f": CHANGED_LINK}


def test_a_requested_path_whose_destination_is_taken_is_reported(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(directory(2, 1, "a"), directory(3, 1, "b"), copied(4, 2, "notes", 4), copied(5, 3, "notes", 5))
    assert undelete_to(volume, "old", "a/notes", "b/notes") == {"old/notes": 4}
    assert volume.problems == {"b/notes": restore.SAME_PLACE}
    undelete_to(volume, "old", "b/notes")
    assert volume.problems == {"old/notes": EXISTS}
    for _ in range(2):
        volume.undelete("a")
        assert not volume.problems


def random_history(catalog: WrittenCatalog, random: Random) -> None:
    catalog.full()
    for size in range(1, 40):
        if random.random() < 0.05:
            catalog.adopt()
        new = []
        for ino in random.sample(range(2, 20), 3):
            place = ino, random.randrange(1, min(ino, 6)), random.choice("ab")
            choices = [directory(*place)] if ino < 6 else [copied(*place, size), uncopied(*place)]
            new.append(random.choice([*choices, *choices, deleted(ino)]))
        catalog.append(*new)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_indexes_do_not_change_results(
    catalog: WrittenCatalog, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
):
    def results(name: str) -> list[Any]:
        found = []
        for path in ("a", "b", "a/a", "a/b", "b/a/b"):
            for at in (None, CatalogNumber(25)):
                volume = DirectoryVolume(tmp_path / name / str(len(found)), catalog)
                listed = restore.versions(volume, names_of(path), at, volume.report)
                found.append((listed, volume.undelete(path, at=at), volume.problems))
        return found

    monkeypatch.setattr(search, "PAGES_PER_OBJECT", 10**6)
    random_history(catalog, Random(seed))
    expected = results("without")
    index.extend(catalog.target, 1, catalog.header.number - 2)
    assert results("with") == expected
