"""Merges of log trees keep the newest versions of items, also after interruptions."""

import random
import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from scoutfs.format.keys import Key
from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.metadata.btree import FIRST_KEY, LAST_KEY, Btree, after
from scoutfs.metadata.btree_writer import BtreeWriter
from scoutfs.metadata.merge import merge
from scoutfs.metadata.nodes import BtreeNode, ParentNode
from scoutfs.metadata.totals import TreeKind, sum_deltas
from tests.budget import examples
from tests.metadata.test_btree_writer import FS_ROOT, Tree, key, small_blocks
from tests.metadata.writing import check_tree, columns

TOTAL = Key(12, 1, 0, 2, 3).sort_bytes


def log(t: Tree, rows: list[tuple[bytes, int, int, bytes]]) -> Btree:
    """Write a log tree with sorted items."""
    tree = BtreeWriter(t.writer, t.pool)
    tree.insert_list(columns(rows))
    return tree


def test_the_worked_example() -> None:
    # Spec 04 §17.6
    def sums(one: int, other: int) -> bytes:
        return struct.pack("<qq", one, other)

    t = Tree()
    t.tree.insert_list(columns(FS_ROOT))
    first = log(t, [(TOTAL, 10, 0, sums(5, 1)), (key(2000), 10, 0, b"AAAAAAAA"), (key(3000), 10, 0, b"old")])
    second = log(t, [(TOTAL, 9, 0, sums(7, 1)), (key(2000), 12, 1, b""), (key(3000), 11, 0, b"new!")])
    assert merge(t.tree, [first, second], FIRST_KEY, LAST_KEY, subtree=False) is None
    expected = [FS_ROOT[0], (TOTAL, 10, 0, sums(12, 2)), FS_ROOT[1], (key(3000), 11, 0, b"new!")]
    assert check_tree(t.device, t.tree.root, t.writer).items == expected
    third = log(t, [(TOTAL, 20, 0, sums(-12, -2)), (key(3000), 20, 1, b"")])
    assert merge(t.tree, [third], FIRST_KEY, LAST_KEY, subtree=False) is None
    assert check_tree(t.device, t.tree.root, t.writer).items == FS_ROOT
    assert merge(t.tree, [], FIRST_KEY, LAST_KEY, subtree=False) is None


def test_deltas_that_cancel_in_some_inputs_are_not_added_twice_during_a_merge() -> None:
    """The inputs remain until the end of the merge; readers recognize merged ones by the seqs (spec 04 §13)."""
    t = Tree()
    deltas = [(3, (7, 1)), (6, (-7, -1)), (5, (9, 1))]
    trees = [log(t, [(TOTAL, seq, 0, struct.pack("<qq", *delta))]) for seq, delta in deltas]
    assert merge(t.tree, trees, FIRST_KEY, LAST_KEY, subtree=False) is None
    merged = t.tree.lookup(TOTAL)
    assert merged is not None
    versions = [(TreeKind.FS, merged.seq, merged.value)]
    versions += [(TreeKind.INPUT, seq, struct.pack("<qq", *delta)) for seq, delta in deltas]
    assert sum_deltas(t.writer.reader, {TOTAL: versions}) == ([TOTAL], [6], [struct.pack("<qq", 9, 1)])


def test_deltas_that_cancel_in_the_inputs_leave_no_item() -> None:
    t = Tree()
    trees = [log(t, [(TOTAL, seq, 0, struct.pack("<qq", value, 1))]) for seq, value in ((3, 1), (4, 2), (5, 9))]
    trees.insert(2, log(t, [(TOTAL, 6, 0, struct.pack("<qq", -3, -2))]))
    assert merge(t.tree, trees, FIRST_KEY, LAST_KEY, subtree=False) is None
    assert check_tree(t.device, t.tree.root, t.writer).items == [(TOTAL, 6, 0, struct.pack("<qq", 9, 1))]
    with pytest.raises(DamagedBlock):
        merge(t.tree, [*trees, log(t, [(TOTAL, 7, 0, b"short")])], FIRST_KEY, LAST_KEY, subtree=False)


versions = st.dictionaries(st.integers(0, 120), st.tuples(st.integers(0, 1), st.binary(max_size=20)), max_size=60)


@settings(max_examples=examples(30))
@given(versions, st.lists(versions, max_size=4), st.integers(0, 130), st.integers(0, 130), st.integers(1, 5), st.data())
def test_any_inputs(base, inputs, low, high, pace, data) -> None:
    with pytest.MonkeyPatch.context() as patch:
        small_blocks(patch)
        t = Tree()
        model = {key(n): (1, 0, value) for n, (_, value) in sorted(base.items())}
        t.tree.insert_list(columns((wanted, *model[wanted]) for wanted in model))
        trees = []
        newest: dict[bytes, tuple[int, int, bytes]] = {}
        for index, content in enumerate(inputs):
            # Every version of an item has its own seq.
            rows = [
                (key(n), 2 + index + 10 * data.draw(st.integers(0, 2)), deletion, b"" if deletion else value)
                for n, (deletion, value) in sorted(content.items())
            ]
            trees.append(log(t, rows))
            for wanted, *version in rows:
                newest[wanted] = max(newest.get(wanted, (0, 0, b"")), tuple(version))
        for wanted, (seq, deletion, value) in newest.items():
            if key(low) <= wanted <= key(high):
                if deletion:
                    model.pop(wanted, None)
                else:
                    model[wanted] = (seq, 0, value)
        wanted = key(low)
        steps = 0
        writes_early = data.draw(st.lists(st.booleans(), min_size=1, max_size=8))

        def may_continue() -> bool:
            nonlocal steps
            if writes_early[steps % len(writes_early)]:
                t.writer.write_leaves_early()
            steps += 1
            return steps % (pace + 1) > 0

        while wanted is not None:
            wanted = merge(t.tree, trees, wanted, key(high), subtree=False, may_continue=may_continue)
            assert steps < 1000
        assert {item.key: item[1:] for item in check_tree(t.device, t.tree.root, t.writer).items} == model


def test_single_items_never_split_the_root_of_a_subtree(monkeypatch: pytest.MonkeyPatch) -> None:
    """An item that splits a leaf may use the last free child entry."""
    small_blocks(monkeypatch)
    t = Tree()
    t.tree.insert_list(columns((key(10 * n), 1, 0, b"") for n in range(300)))
    full = 0
    for n in random.Random(1).sample(range(3000), 900):
        part = BtreeWriter(t.writer, t.pool, t.tree.subtree(key(n)))
        tree = log(t, [(key(n), 2, 0, b"")])
        if merge(part, [tree], FIRST_KEY, LAST_KEY, subtree=True) is not None:
            full += 1
            t.tree.rebalance(key(n))
            part = BtreeWriter(t.writer, t.pool, t.tree.subtree(key(n)))
            assert merge(part, [tree], FIRST_KEY, LAST_KEY, subtree=True) is None
        assert part.root.height == 2
        t.tree.set_subtree(key(n), part.root)
    assert full > 0
    found = check_tree(t.device, t.tree.root, t.writer)
    assert len(found.items) == len({*range(0, 3000, 10), *random.Random(1).sample(range(3000), 900)})


@pytest.mark.parametrize("deletion", [0, 1])
def test_the_root_of_a_subtree_is_never_split_or_joined(monkeypatch: pytest.MonkeyPatch, deletion: int) -> None:
    small_blocks(monkeypatch)
    monkeypatch.setattr(ParentNode, "low_water_mark", 3 * 72)
    monkeypatch.setattr(BtreeNode, "low_water_mark", 150)
    t = Tree()
    t.tree.insert_list(columns((key(10 * n), 1, 0, b"") for n in range(300)))
    assert t.tree.root.height > 2
    items = check_tree(t.device, t.tree.root, t.writer).items
    rows = [(key(n), 2, deletion, b"") for n in range(0, 3000, 10 if deletion else 3)]
    tree = log(t, rows)
    wanted: bytes | None = FIRST_KEY
    stops = 0
    while wanted is not None:
        # Like client and server together: merge a part, splice it, rebalance, and continue with the rest.
        first, last = t.tree.parent_range(wanted)
        part = BtreeWriter(t.writer, t.pool, t.tree.subtree(wanted))
        rest = merge(part, [tree], max(first, wanted), last, subtree=t.tree.root.height > 2)
        assert part.root.height == min(2, t.tree.root.height) or t.tree.root.height <= 2
        t.tree.set_subtree(wanted, part.root)
        if rest is not None:
            stops += 1
            assert stops < 500
            # The next insertion of the server splits a full parent.
            t.tree.rebalance(rest)
        wanted = rest if rest is not None else (None if last == LAST_KEY else after(last))
    found = check_tree(t.device, t.tree.root, t.writer)
    assert stops > 0
    model = {item.key: item[1:] for item in items}
    for wanted, *version in rows:
        if deletion:
            model.pop(wanted, None)
        else:
            model[wanted] = tuple(version)
    assert {item.key: item[1:] for item in found.items} == model
