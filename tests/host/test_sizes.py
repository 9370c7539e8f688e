"""Tests of the text of sizes, with the figures of the original."""

import pytest

from scoutfs.host.sizes import size_text


@pytest.mark.parametrize(
    ("size", "text"),
    [
        (0, "0 B"),
        (1023, "1023 B"),
        (1024, "1 KiB"),
        (266240, "260 KiB"),
        (67698688, "64.56 MiB"),
        (85000000, "81.06 MiB"),
        (50000001, "47.68 MiB"),
        (9998336, "9.54 MiB"),
        (134217728, "128 MiB"),
        (64 << 30, "64 GiB"),
        (8 << 40, "8 TiB"),
        (1 << 50, "1 PiB"),
        (1 << 63, "8 EiB"),
    ],
)
def test_sizes(size, text):
    assert size_text(size) == text


def test_trailing_zeros_are_left_out():
    assert size_text(3 << 29) == "1.5 GiB"


def test_a_size_that_rounds_up_to_the_next_unit_is_shown_in_it():
    assert size_text((1 << 40) - 1) == size_text((1 << 40) - (1 << 20)) == "1 TiB"
