"""Tests of the grammar of counts, sizes, percentages and durations."""

import re
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scoutfs.archive.files.policy import Policy
from scoutfs.archive.jobs.status import age_text
from scoutfs.errors import BadValue, ScoutfsError
from scoutfs.host.amounts import parse_count, parse_milliseconds, parse_number, parse_percent, parse_seconds, parse_size
from scoutfs.host.sizes import size_text
from scoutfs.tools.reading.describe import human_size

GIB = 2**30
DAY = 86_400_000
PARSERS = parse_number, parse_count, parse_size, parse_percent, parse_milliseconds, parse_seconds

MEANINGS = {
    parse_number: {"0": 0, "07": 7, "+12": 12, "0x1F": 31, " 12\r\n": 12, str(2**64 - 1): 2**64 - 1},
    parse_count: {"1M": 10**6, "500k": 500_000, "1.5M": 1_500_000, "100,000": 100_000, "1,234,567": 1_234_567},
    parse_size: {
        **dict.fromkeys(("1G", "1g", "1GB", "1gb", "1GiB", "1 GiB", "1Gi", "1024M", "0x400M", "1,073,741,824"), GIB),
        "0": 0,
        "512 B": 512,
        "4096 bytes": 4096,
        "1.5T": 1536 * GIB,
        ".5K": 512,
        "0.125G": GIB // 8,
        "0x1E": 30,
        "15E": 15 << 60,
        "1.1K": 1126,
        "9007199254740993": 2**53 + 1,
    },
    parse_percent: {"80": 80, "80%": 80, "80 %": 80, "0.5%": 0.5, "0": 0, "99.5": 99.5},
    parse_milliseconds: {
        "0": 0,
        "2w": 14 * DAY,
        "30 days": 30 * DAY,
        "1D": DAY,
        "10m": 600_000,
        "0.1h": 360_000,
        "250ms": 250,
        **dict.fromkeys(("1h30m", "1 h 30 min", "1.5 hours", "5400s"), 5_400_000),
    },
    parse_seconds: {"5": 5, "0.25": 0.25, "1.500": 1.5, "2min": 120},
}
REFUSALS = {
    parse_number: {"010": "write 10", "1K": "such as", "1.0": "such as", "1,000": "such as", str(2**64): "between"},
    parse_count: {
        "100.000": "write the number as 100000",
        "1.5": "such as",
        "1,5M": "no comma",
        "1MiB": "such as",
        "1.2345K": "such as",
    },
    parse_size: {
        "010G": "write 10",
        "1,5G": "no comma",
        "1,500G": "no comma",
        "1.500G": "write the number as 1500 or 1.5",
        **dict.fromkeys(("1Garbage", "80Mfoo", "G", "1.5", "1 000", "1G1M", "1iB"), "such as"),
        "16E": "too large",
        "0.0001K": "less than one byte",
    },
    parse_percent: {"0.8": "write 80% or 0.8%", "0,5%": "no comma", "101%": "between 0 and 100", "5x": "such as"},
    parse_milliseconds: {
        **dict.fromkeys(("6M", "6 months", "1y"), "as in 180d"),
        **dict.fromkeys(("30", "1h30", "1:30", "5 dogs"), "such as"),
        **dict.fromkeys(("0.0001s", "10.000ms"), "whole milliseconds"),
    },
    parse_seconds: {"0": "between", "2d": "between"},
}


@pytest.mark.parametrize(("parse", "text"), [(parse, text) for parse in PARSERS for text in MEANINGS[parse]])
def test_meaning(parse, text):
    assert parse(text) == MEANINGS[parse][text]


@pytest.mark.parametrize(("parse", "text"), [(parse, text) for parse in PARSERS for text in REFUSALS[parse]])
def test_a_refusal_names_the_text_and_a_remedy(parse, text):
    with pytest.raises(BadValue, match=f"^'{re.escape(text)}' .*{re.escape(REFUSALS[parse][text])}"):
        parse(text)


@pytest.mark.parametrize(("text", "hint"), [("0.9", "90%"), ("0.9%", "1%"), ("89.9", "90%"), ("100.7", "100%")])
def test_the_hint_for_a_whole_percentage_is_one(text, hint):
    with pytest.raises(BadValue, match=f"such as {hint}$"):
        parse_percent(text, is_whole=True)


@pytest.mark.parametrize("parse", PARSERS)
def test_what_only_python_takes_for_a_number_is_refused(parse):
    for text in ("", "-1", "nan", "inf", "1e3", "1_0", "0o7", "0b1", "٣", "9" * 5000):
        with pytest.raises(BadValue):
            parse(text)


@given(st.sampled_from(PARSERS), st.text("0123456789.,+-xKMGiBsmhd% ") | st.text())
def test_any_text_is_parsed_or_refused(parse, text):
    with suppress(BadValue):
        assert parse(text) >= 0


@given(st.integers(0, 2**63) | st.integers(0, 2**21))
def test_printed_amounts_are_accepted(amount):
    assert parse_size(size_text(amount)) == pytest.approx(amount, rel=0.006)
    assert parse_size(human_size(amount)) == pytest.approx(amount, rel=0.1)
    assert parse_size(str(amount)) == parse_count(f"{amount:,}") == parse_number(f"{amount:#x}") == amount
    assert parse_milliseconds(age_text(amount)) == pytest.approx(amount * 1000, rel=0.25)


@given(st.integers(0, 2**63 - 1), st.integers(0, 2**63 - 1), st.integers(0, 100))
def test_printed_settings_give_the_same_policy(seconds, size, percent):
    policy = Policy("a", "/t", "", seconds, 100, percent, size, seconds, percent)
    assert Policy("a", "").changed(map("=".join, policy.settings().items())) == policy


def test_settings_as_people_type_them():
    typed = ["copy-after=1h 30min", "keep-deleted = 2w\r", "release-min-size=1.5 MiB", "release-above=90"]
    expected = Policy("a", "/t", copy_after=5400, keep_deleted=1_209_600, release_min_size=1_572_864, release_above=90)
    assert Policy("a", "/t").changed(typed) == expected


@pytest.mark.parametrize(
    ("setting", "example"),
    [("scrub=0.5%", "1%"), ("release-to=0.7", "70%"), ("copy-after=0.5s", "1s"), ("keep-deleted=6 m", "180d")],
)
def test_a_setting_is_never_rounded_or_guessed(setting, example):
    with pytest.raises(ScoutfsError, match=example):
        Policy("a", "/t").changed([setting])
