"""`undelete` of a directory undoes its last removal, and lists and previews that (spec 08 §6.4)."""

import os
from pathlib import Path

import pytest

from scoutfs.archive.catalog.catalog import CatalogKeeper
from scoutfs.archive.catalog.timeline import CatalogNumber, Moment
from scoutfs.archive.restore import restore
from scoutfs.archive.restore.builder import NO_COPY
from tests.archive.model import ArchiveModel
from tests.archive.test_undelete import index_all
from tests.archive.written_catalog import (
    START,
    DirectoryVolume,
    WrittenCatalog,
    copied,
    deleted,
    directory,
    names_of,
    uncopied,
)

HOUR = 3600
TREE = directory(2, 1, "d"), directory(3, 2, "sub"), copied(4, 2, "a"), copied(5, 3, "b")
RUBBISH = copied(6, 2, "lock"), directory(7, 3, "old"), copied(8, 7, "render")
KEPT = {"d/a": 1, "d/sub/b": 1}


@pytest.fixture
def catalog(tmp_path: Path) -> WrittenCatalog:
    """Return a catalog in which the rubbish was deleted in object 3."""
    made = WrittenCatalog(tmp_path / "target")
    made.full(*TREE, *RUBBISH)
    made.append(*map(deleted, (6, 7, 8)))
    return made


@pytest.fixture
def volume(tmp_path: Path, catalog: WrittenCatalog) -> DirectoryVolume:
    return DirectoryVolume(tmp_path / "volume", catalog)


def remove(catalog: WrittenCatalog, *inos: int, after: int) -> None:
    catalog.append(*map(deleted, inos), time=catalog.header.time + after)


@pytest.mark.parametrize("is_indexed", [False, True])
def test_what_was_deleted_earlier_stays_deleted(catalog: WrittenCatalog, volume: DirectoryVolume, is_indexed: bool):
    remove(catalog, 2, 3, 4, 5, after=HOUR)
    if is_indexed:
        index_all(catalog)
    counts: list[int] = []
    assert volume.undelete("d", undone=lambda path, removal, left_out: counts.append(left_out)) == KEPT
    assert (counts, volume.problems, (volume.root / "d/sub/old").exists()) == ([3], {}, False)
    assert volume.undelete("d/lock") == KEPT | {"d/lock": 1}
    assert volume.undelete("d", all_deleted=True) == KEPT | {"d/lock": 1, "d/sub/old/render": 1}


def test_a_slow_removal_is_undone_whole(catalog: WrittenCatalog, volume: DirectoryVolume):
    remove(catalog, 4, after=HOUR)
    remove(catalog, 5, after=500)
    catalog.append(directory(9, 1, "d", crtime=(catalog.header.time + 400) * 10**9), time=catalog.header.time + 450)
    remove(catalog, 2, 3, after=50)
    periods: list[int] = []
    assert volume.undelete("d", undone=lambda path, removal, _: periods.append(removal.end - removal.start)) == KEPT
    assert periods == [1000]


def test_work_after_a_deletion_shows_that_it_was_meant(catalog: WrittenCatalog, volume: DirectoryVolume):
    now = catalog.header.time + 2
    catalog.append(copied(9, 2, "notes", crtime=now * 10**9), time=now)
    remove(catalog, 2, 3, 4, 5, 9, after=2)
    assert volume.undelete("d") == KEPT | {"d/notes": 1}


def test_old_links_old_names_and_emptied_contents_stay_away(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.append(copied(4, 2, "a")._replace(names=[[2, "a"], [2, "link"]]))
    catalog.adopt()
    catalog.full(*TREE[:3], copied(5, 3, "renamed"), copied(9, 2, "log", 7))
    catalog.append(uncopied(9, 2, "log", 0))
    remove(catalog, 2, 3, 4, 5, 9, after=HOUR)
    assert volume.undelete("d") == {"d/a": 1, "d/sub/renamed": 1, "d/log": 0}


@pytest.mark.parametrize("is_noticed", [False, True])
def test_a_second_run_goes_no_further_back(model: ArchiveModel, is_noticed: bool):
    def undelete() -> list[str]:
        restore.undelete(model.volume, {(b"d",): (b"d",)}, None, lambda *_: None)
        return sorted(model.volume.paths())

    def pause() -> None:
        model.catalog()
        model.let_pass(HOUR)

    for name in ("rubbish", "lost", "edited"):
        model.add_copied(f"d/{name}")
    pause()
    model.delete("d/rubbish")
    pause()
    model.delete("d/lost")
    if is_noticed:
        pause()
        model.add_copied("new")
        model.rename("new", "d/edited")  # saving a file is no removal
        pause()
    assert undelete() == ["d/edited", "d/lost"]
    CatalogKeeper(model.volume).write_full()
    assert undelete() == ["d/edited", "d/lost"]


def test_a_dry_run_reports_the_same_and_creates_nothing(catalog: WrittenCatalog, volume: DirectoryVolume):
    def run(*, dry_run: bool) -> tuple[int, list[tuple[bytes, str]]]:
        reports = list[tuple[bytes, str]]()
        places = {(b"d",): (b"d",)}
        count = restore.undelete(volume, places, None, lambda at, text: reports.append((at[-1], text)), dry_run=dry_run)
        return count, reports

    catalog.append(uncopied(9, 3, "fresh"), copied(10, 2, "z"))
    remove(catalog, 2, 3, 4, 5, 9, 10, after=HOUR)
    volume.undelete("d/a")
    before = [(path, path.stat().st_ctime_ns) for path in volume.root.rglob("*")]
    expected = 3, [(b"sub", ""), (b"b", ""), (b"fresh", NO_COPY), (b"z", "")]
    assert run(dry_run=True) == expected
    assert [(path, path.stat().st_ctime_ns) for path in volume.root.rglob("*")] == before
    assert run(dry_run=False) == expected


def test_a_listing_shows_what_has_become_of_each_file(catalog: WrittenCatalog, volume: DirectoryVolume):
    def listed(path: str, at: Moment = None) -> dict[str, str]:
        rows = restore.listing(volume, names_of(path), at, volume.report)
        return {os.fsdecode(b"/".join(it.names)): it.fate + " no-copy" * (not it.version.has_copy) for it in rows}

    catalog.append(uncopied(9, 2, "fresh"), copied(10, 2, "same"))
    remove(catalog, 2, 3, 4, 5, 9, 10, after=HOUR)
    volume.undelete("d")
    (volume.root / "d/a").write_bytes(b"other")
    (volume.root / "d/sub").rename(volume.root / "moved")
    (volume.root / "d/sub").symlink_to("../moved")
    both = {"d": "same", "d/a": "changed", "d/sub": "changed", "d/sub/b": "deleted"}
    later = both | {"d/fresh": "deleted no-copy", "d/same": "same"}
    rubbish = "d/lock", "d/sub/old", "d/sub/old/render"
    assert listed("d") == listed("") == later | dict.fromkeys(rubbish, "deleted-earlier")
    assert listed("d", START + 130) == both | dict.fromkeys(rubbish, "deleted")
    assert listed("d", CatalogNumber(4)) == later
    assert listed("d/sub", CatalogNumber(4)) == {"d/sub": "changed", "d/sub/b": "deleted"}
    assert listed("d/a") == listed("never") == {}
