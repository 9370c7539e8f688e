"""Dentries in the kernel's cache."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from scoutfs.mount.kernel_cache.dentries import CachedDentries

LIFETIME = 3


def test_dentries_are_removed_with_their_directories() -> None:
    names = CachedDentries(LIFETIME)
    for dir_ino, name in ((1, b"a"), (1, b"ab"), (1, b"b"), (2, b"a"), (1, b"a")):
        names.add(dir_ino, name, 0.0)
    assert names.has_any([1])
    assert sorted(names.take(range(2))) == [(1, b"a"), (1, b"ab"), (1, b"b")]
    assert not names.has_any([1])
    assert names.take([2, 3]) == [(2, b"a")]


@given(st.lists(st.tuples(st.integers(0, 3 * LIFETIME), st.sampled_from([b"a", b"b", b"c", None]))))
def test_a_dentry_is_tracked_for_its_lifetime_and_not_much_longer(steps: list[tuple[int, bytes | None]]) -> None:
    names, now, added_at = CachedDentries(LIFETIME), 0, dict[bytes, int]()
    for pause, name in steps:
        now += pause
        if name is None:
            names.drop_expired(now)
        else:
            names.add(1, name, now)
            added_at[name] = now
        for each, at in added_at.items():
            if now - at <= LIFETIME:
                assert names.has_name(1, each)
            elif now - at >= 3 * LIFETIME:
                assert not names.has_name(1, each)
