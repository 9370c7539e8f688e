"""Tests of the grammar of points in time."""

import time
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scoutfs.errors import BadValue
from scoutfs.tools.json_output import json_time
from scoutfs.tools.mounted import arguments
from scoutfs.tools.mounted.get_attr_x import attribute_text
from scoutfs.tools.reading.describe import time_text
from scoutfs.tools.times import parse_time

SECOND = 10**9
HOUR = 3600
NOON = 1_777_629_600
"""2026-05-01 12:00 in Berlin, from date(1)."""
NOW = (NOON + 14 * 24 * HOUR) * SECOND


@pytest.fixture(autouse=True, scope="module")
def berlin():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "hours"),
    [
        *[(text, 0) for text in ("2026-05-01 12:00", "2026-05-01T10:00Z", "2026/05/01 12:00", "1 May 2026 12:00")],
        *[(text, 0) for text in ("Fri May  1 12:00:00 CEST 2026", "2026-05-01 10:00 UTC", "May 1 12:00")],
        *[(text, 0) for text in (f"@{NOON}", f"{NOON}", "2 weeks ago", "14d ago")],
        *[(text, -12) for text in ("2026-05-01", "20260501")],
        ("30.04.2026 12:00", -24),
        ("30-Apr-2026 12:00", -24),
        ("Dec 31 12:00", -121 * 24 + 1),
        ("now", 14 * 24),
        ("Yesterday", 13 * 24),
        ("yesterday 9:00", 13 * 24 - 3),
        ("11:00", 14 * 24 - 1),
    ],
)
def test_meaning(text, hours):
    assert parse_time(text, NOW) == (NOON + hours * HOUR) * SECOND


@pytest.mark.parametrize(
    "text",
    [
        *("01/05/2026", "1.5.2026", "26-05-13", "May 2026", "12", "monday", "1 month ago", "3 ago", "soon", ""),
        *("2026-13-01", "2026-05-01 12:00 EST", "2026-05-01 12:00 UTC+3", "2026-10-25 02:30", "2026-03-29 02:30"),
    ],
)
def test_an_ambiguous_time_is_refused_with_an_example(text):
    with pytest.raises(BadValue, match=r"such as|as in"):
        parse_time(text, NOW)


@pytest.mark.parametrize(("zone", "offset"), [("UTC+2", "+02:00"), ("GMT-11", "-11:00"), ("UTC+0530", "+05:30")])
def test_the_hint_for_a_zone_with_a_name_and_an_offset_has_that_offset(zone, offset):
    with pytest.raises(BadValue) as refusal:
        parse_time(f"2026-05-01 12:00 {zone}", NOW)
    assert str(refusal.value).endswith(f"as in {offset}")


@pytest.mark.parametrize("parse", [lambda text: parse_time(text, NOW), arguments.time])
@given(st.integers(10**8 * SECOND, 2**32 * SECOND))
def test_printed_times_are_accepted(parse, moment):
    for text in (json_time(moment), time_text(moment, "full-iso", NOW), attribute_text("ctime", moment)):
        assert parse(text) == moment


@pytest.mark.parametrize("style", ["locale", "iso", "long-iso"])
@pytest.mark.parametrize("days", [0, 2, 150, 400])
def test_the_times_of_ls_are_accepted(style, days):
    moment = (NOON + 10 * HOUR - days * 24 * HOUR) * SECOND
    text = time_text(moment, style, NOW)
    assert time_text(parse_time(text, NOW), style, NOW) == text


@given(st.text("0123456789-:./+@ TZ") | st.text())
def test_any_text_is_parsed_or_refused(text):
    with suppress(BadValue):
        assert isinstance(parse_time(text, NOW), int)
