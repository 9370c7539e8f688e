"""Commits of a server: the worked example of the original, and consistent volumes after a crash at any point."""

import functools
from dataclasses import replace

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.format.alloc import read_list_block
from scoutfs.format.block import LARGE_BLOCK_SIZE
from scoutfs.format.extent import Extent
from scoutfs.metadata.block_lists import NO_LIST, BlockList, ListHead, read_first
from scoutfs.metadata.btree import Btree, Root, TreeItem
from scoutfs.metadata.shared_trees.watermarks import KERNEL_MODULE_TARGETS
from scoutfs.metadata.writer import NoBlocks
from scoutfs.storage.device import DeviceError
from scoutfs.storage.volume import SUPER_OFFSET
from tests.memory import Image
from tests.server.servers import Cluster, crashes, damage, index_key, new_volume, other_software, super_seq


@functools.cache
def _new(meta_blocks: int) -> dict[str, Image]:
    return new_volume(meta_blocks)


def cluster(meta_blocks: int = 1 << 16, seed: int = 0) -> Cluster:
    return Cluster({name: image.copy() for name, image in _new(meta_blocks).items()}, seed)


def entries(c: Cluster, blkno: int) -> tuple[int, list[int]]:
    """Return the start index and the entries of a list block on the device."""
    block = read_list_block(c.images["meta"].read(blkno * LARGE_BLOCK_SIZE, LARGE_BLOCK_SIZE), "list")
    return block.start, list(block.blknos)


def blocks_of(extent: Extent) -> range:
    return range(extent.start, extent.last + 1)


def test_a_server_refuses_a_sequence_number_near_the_maximum() -> None:
    server = cluster().server
    with pytest.raises(ScoutfsError, match=r"check the volume with fsck\.scoutfs"):
        server.seqs.raise_to(2**64 - 1)
    server.next_seq()
    server.commit(1)


def test_a_server_commits_with_a_wrong_number_of_inodes() -> None:
    server = cluster().server
    server.count_inodes(-server.inode_count - 3)
    server.commit(1)
    assert server.stable.raw.inode_count == 2**64 - 3


def test_a_block_list_with_more_entries_than_its_head_counts_is_corrected() -> None:
    server = cluster().server
    server.commit(1)
    head = ListHead.of(server.stable.raw.server_meta_avail[0])
    reports: list[str] = []
    server.writer.reader.report_damage = reports.append
    damaged = BlockList(head._replace(total_nr=5))
    read_first(server.writer, damaged)
    assert damaged.head == head
    assert "its head says that all blocks of the list have 5" in reports[0]


@other_software()
def test_the_first_commit_of_the_worked_example() -> None:
    # Spec 04 §17.8: a metadata device of 8 GiB.
    c = cluster(1 << 17)
    server = c.server
    assert [server.allocator.meta_avail.total_len, server.allocator.meta_freed.total_len] == [65021, 65020]
    server.commit(1)
    raw = server.stable.raw
    assert server.stable.raw.hdr.seq == 2
    assert raw.server_meta_avail[0].ref.blkno == 4
    assert entries(c, 4) == (5, list(range(9, 1028)))
    assert (raw.server_meta_avail[0].first_nr, raw.server_meta_avail[0].total_nr) == (1019, 1019)
    assert raw.server_meta_freed[0].ref.blkno == 5
    assert entries(c, 5) == (0, [3, 1029, 7])
    assert raw.server_meta_avail[1].ref.blkno == 6
    assert entries(c, 6) == (0, list(range(1031, 9216)))
    assert raw.server_meta_freed[1].ref.blkno == 0
    assert Root.of(raw.meta_alloc[0].root).ref.blkno == 8
    assert raw.meta_alloc[0].total_len == 56836
    assert damage(c.images) == []


@other_software()
def test_a_server_cannot_start_on_a_volume_that_is_too_small() -> None:
    # Little more than its own blocks and the first list: the second list has fewer blocks than a change may need.
    c = cluster(1600)
    with pytest.raises(NoBlocks, match="285 of 8185"):
        c.commit()
    assert c.server.allocator.other_avail.head.first_nr == 285
    assert super_seq(c.images["meta"]) == 1
    assert damage(c.images) == []


def test_a_list_below_its_target_is_used_if_it_suffices() -> None:
    # With 1 GiB the list gets only 7677 entries, which is an error in the original (spec 04 §17.8).
    c = cluster(1 << 14)
    c.commit()
    assert c.server.allocator.remaining_avail == 7677
    assert super_seq(c.images["meta"]) == 2
    assert damage(c.images) == []


@other_software()
def test_the_pairs_and_the_trees_are_swapped() -> None:
    c = cluster()
    allocator = c.server.allocator
    first, second = allocator.meta_avail, allocator.meta_freed
    c.commit()
    # Less than twice the reserve for 3 clients is left, and the other tree has more (spec 04 §10, step 9).
    assert allocator.meta_avail is second
    assert allocator.remaining_avail == 8185
    c.open(1)
    c.commit()
    assert allocator.meta_avail is first
    # Blocks that the first commit freed are in the tree that was not used for allocations in the second one.
    assert {3, 7, 1029} <= {block for extent in first.extents() if extent.length < 9 for block in blocks_of(extent)}
    again = Cluster(c.images, 1)
    raw = again.server.stable.raw
    active = int(raw.server_meta_avail[1].total_nr > raw.server_meta_avail[0].total_nr)
    assert again.server.allocator.remaining_avail == raw.server_meta_avail[active].first_nr
    assert again.server.allocator.meta_avail.total_len == max(root.total_len for root in raw.meta_alloc)


@pytest.mark.parametrize(("left", "others", "swaps"), [(0, 1, True), (0, 0, False), (1, 9, False), (-9, -9, False)])
def test_trees_are_swapped_if_one_runs_low(left: int, others: int, swaps: bool) -> None:
    # Spec 04 §10, step 9, for 2 clients: below 2 * (16370 + 2 * 18311) blocks, and only for a tree that has more.
    allocator = cluster().server.allocator
    first, second = allocator.meta_avail, allocator.meta_freed
    first.total_len = 2 * (16370 + 2 * 18311) - 1 + left
    second.total_len = first.total_len + others
    allocator.swap(2)
    assert allocator.meta_avail is (second if swaps else first)


def test_freed_blocks_are_collected_before_they_become_extents() -> None:
    c = cluster()
    allocator = c.server.allocator
    allocator.targets = replace(KERNEL_MODULE_TARGETS, gathered=25)
    emptied = []
    for _ in range(20):
        c.open(1)
        waiting, before = allocator.other_freed.head.total_nr, allocator.meta_freed.total_len
        c.commit()
        emptied.append(allocator.meta_freed.total_len > before)
        assert emptied[-1] == (waiting >= 25)
    assert emptied.count(True) in (2, 3)
    assert damage(c.images) == []


def test_a_short_returned_list_is_freed_block_by_block() -> None:
    c = cluster()
    c.open(1)
    c.commit()
    c.transaction(1, [1])
    c.commit()
    freed = BlockList(ListHead.of(c.log_trees(1).meta_freed))
    entries = read_first(c.server.writer, freed).blknos
    assert 0 < len(entries) < 20
    allocator = c.server.allocator
    others, blkno = allocator.other_freed.head, freed.head.ref.blkno
    allocator.take_back(freed)
    assert freed.head == NO_LIST
    assert allocator.other_freed.head == others
    assert set(read_first(c.server.writer, BlockList(allocator._active.freed)).blknos) >= {*entries, blkno}


def test_other_fields_of_the_superblock() -> None:
    c = cluster()
    old = c.server.stable.raw
    c.server.inode_count += 5
    c.server.next_ino += 7
    seqs = [c.server.next_seq(), c.server.next_seq()]
    c.commit()
    raw = Cluster(c.images, 1).server.stable.raw
    assert seqs == [old.seq + 1, old.seq + 2]
    assert (raw.seq, raw.inode_count, raw.next_ino) == (old.seq + 2, old.inode_count + 5, old.next_ino + 7)
    assert (raw.uuid, raw.qconf, raw.fmt_vers, raw.volopt) == (old.uuid, old.qconf, old.fmt_vers, old.volopt)
    assert (old.seq, old.hdr.seq) == (seqs[0] - 1, raw.hdr.seq - 1)


def test_the_volume_stays_consistent_while_clients_write() -> None:
    c = cluster()
    for _ in range(4):
        c.work()
        assert damage(c.images) == []
    assert c.server.stable.raw.hdr.seq == 13
    before = {item.key for item in c.server.fs_root.items()}
    assert len(before) > 300
    again = Cluster(c.images, 1)
    assert {item.key for item in again.server.fs_root.items()} == before
    again.work()
    assert damage(c.images) == []


@pytest.mark.long
def test_a_crash_at_any_point_leaves_the_old_or_the_new_volume() -> None:
    c = cluster()
    c.work()
    base = c.images["meta"].copy()
    c.io.log.clear()
    seq = c.server.stable.raw.hdr.seq
    c.work()
    log = list(c.io.log)
    supers = [place for place, entry in enumerate(log) if entry is not None and entry[0] == SUPER_OFFSET]
    assert len(supers) == 3
    seen = set()
    for place, image in crashes(base, log, seed=5):
        found = super_seq(image)
        done = sum(1 for written in supers if log.index(None, written) < place)
        begun = sum(1 for written in supers if written < place)
        assert seq + done <= found <= seq + begun
        seen.add(found)
        assert damage({"meta": image}) == [], place
    assert seen == {seq, seq + 1, seq + 2, seq + 3}


def test_a_server_continues_after_a_crash_of_another_one() -> None:
    c = cluster()
    c.work()
    base = c.images["meta"].copy()
    c.io.log.clear()
    c.work()
    for place, image in crashes(base, list(c.io.log), seed=6):
        if place % 9:
            continue
        successor = Cluster({"meta": image, "data": c.images["data"].copy()}, 7 + place)
        for rid in (1, 2):
            # Later writes of the clients are lost: they continue with the state of the volume.
            successor.open(rid)
        successor.commit()
        successor.transaction(1, [1, 2, 3])
        successor.commit()
        assert index_key(2) in {item.key for item in _log(successor, 1)}
        assert damage(successor.images) == []


def _log(c: Cluster, rid: int) -> list[TreeItem]:
    return list(Btree(c.server.writer, Root.of(c.log_trees(rid).item_root)).items())


@pytest.mark.long
@pytest.mark.parametrize("fails_at", range(1, 12))
def test_changes_of_a_failed_commit_are_in_the_next_one(fails_at: int) -> None:
    c = cluster()
    c.work()
    c.open(1)
    c.merge(2)
    seq = c.server.stable.raw.hdr.seq
    c.io.fails_at = fails_at
    try:
        c.commit()
    except DeviceError:
        assert c.server.stable.raw.hdr.seq == seq
        assert damage(c.images) == []
        c.open(2)
        c.io.fails_at = 0
        c.commit()
    else:
        c.io.fails_at = 0
    assert c.server.stable.raw.hdr.seq == seq + 1
    assert c.log_trees(1).get_trans_seq > c.log_trees(1).commit_trans_seq
    assert damage(c.images) == []
    c.commit()
    c.commit()
    assert damage(c.images) == []
