"""Formats and decisions of the archiver that need no mount."""

import contextlib
import gzip
import json
from itertools import chain
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scoutfs.api import Description, IndexedInode, Inode, MountedVolume, ScoutfsError
from scoutfs.archive.catalog import rows
from scoutfs.archive.files import marks
from scoutfs.archive.files.policy import Policy
from scoutfs.archive.files.scanner import ChangeFeed
from scoutfs.archive.targets.packs import CopyRecord

POLICY = Policy("a" * 16, "/target")
RECORD = CopyRecord(POLICY.archive, "b" * 32, "c" * 64, 512, 100, 1024, 1, size=100, version=5, data_seq=9, mtime=-1)


def catalog(number: int, *lines: dict[str, object]) -> bytes:
    return gzip.compress("".join(f"{json.dumps(line)}\n" for line in ({"number": number}, *lines, {})).encode())


def test_the_defaults_match_the_documentation():
    settings = [f"{name}={value}" for name, value in POLICY.settings().items()]
    assert " ".join(settings[2:]) in (Path(__file__).parents[2] / "docs/how-to/archiving.md").read_text()
    assert Policy.parse(POLICY.changed(settings).build()) == POLICY


@given(st.sampled_from(sorted(POLICY.settings())), st.text("0123456789.-smhdKP%e ") | st.text())
def test_any_setting_is_stored_or_refused(name: str, text: str):
    changed = POLICY
    with contextlib.suppress(ScoutfsError):
        changed = POLICY.changed([f"{name}={text}"])
    assert Policy.parse(changed.build()) == changed


@pytest.mark.parametrize(
    ("fields", "state"),
    [
        ({}, "OFFLINE"),
        ({"data_version": 6, "size": 200}, "OFFLINE"),  # fallocate of the kernel module
        ({"data_version": 6, "size": 200, "offline_blocks": 0}, "NEW"),
        ({"data_version": 6, "size": 200, "data_seq": 10}, "LOST"),  # written, and released by hand
        ({"data_version": 6}, "LOST"),
    ],
)
def test_a_record_is_valid_only_for_the_contents_it_describes(fields: dict[str, int], state: str):
    same = {"mode": 0o100644, "size": 100, "data_version": 5, "data_seq": 9, "offline_blocks": 1}
    file = Description(Inode(**dict.fromkeys(Inode._fields, 0) | same | fields), {marks.RECORD: RECORD.build()}, [])
    assert marks.state_of(file, POLICY, b"").name == state
    assert marks.current_record(file, POLICY._replace(archive="f" * 16)) is None


def test_a_released_file_stays_offline_after_fallocate_and_a_truncation_to_its_size():
    """The kernel module's fallocate gives a new version without a recall, and the truncation a new data_seq."""
    fields = {"mode": 0o100644, "size": 100, "data_version": 5, "data_seq": 9, "offline_blocks": 1}
    released = Description(Inode(**dict.fromkeys(Inode._fields, 0) | fields), {marks.RECORD: RECORD.build()}, [])
    released.xattrs.update(marks.archive_marks(released, POLICY, b"", 1))
    extended = released._replace(inode=released.inode._replace(size=9000, data_version=6, data_seq=10))
    assert marks.state_of(extended, POLICY, b"").name == "OFFLINE"
    rewritten = extended._replace(inode=extended.inode._replace(offline_blocks=3))  # and released by hand
    assert marks.state_of(rewritten, POLICY, b"").name == "LOST"


@pytest.mark.parametrize("row", [*({"names": [[1, name]]} for name in ("..", "a/b", "", 7)), {"uid": "0"}, {"new": 1}])
def test_a_hostile_row_is_refused(row: dict[str, object]):
    with pytest.raises(rows.DamagedCatalog):
        list(rows.parse_object(1, catalog(1, row))[1])


def test_a_truncated_catalog_object_is_rejected():
    data = rows.build_lines([rows.CatalogHeader(1)]) + rows.build_lines([rows.CatalogRow(7), rows.CatalogRow()])
    assert [row.ino for row in rows.parse_object(1, data)[1]] == [7]
    for size in range(len(data)):
        with pytest.raises(rows.DamagedCatalog):
            rows.parse_object(1, data[:size])


@given(st.permutations(range(1, 7)), st.lists(st.sampled_from([0, 1, 700, 1400]), min_size=6, max_size=6))
def test_the_feed_yields_each_change_once_regardless_of_commit_order(order: list[int], sizes: list[int]):
    def changes(seq: int, ino: int = 0) -> tuple[int, list[IndexedInode]]:
        return min(order, default=7) - 1, [it for it in sorted(index) if it >= (seq, ino)][: MountedVolume.CHANGES_MAX]

    feed, index = ChangeFeed(SimpleNamespace(changes=changes)), list[IndexedInode]()
    for size in sizes:
        seq, inos = order.pop(), list(range(len(index), len(index) + size))
        index += [IndexedInode(seq, ino) for ino in inos]
        assert list(chain.from_iterable(feed.poll())) == inos
    assert feed.cursor == 6
