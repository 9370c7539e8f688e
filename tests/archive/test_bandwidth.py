"""The setting `bandwidth`, as people type it."""

import json
from datetime import datetime

import pytest

from scoutfs.api import ScoutfsError
from scoutfs.archive.files.bandwidth import parse_schedule
from scoutfs.archive.files.policy import Policy

MIB = 1 << 20
POLICY = Policy("name", "/archive")


@pytest.mark.parametrize(
    ("typed", "stored"),
    [
        ("20m", "20M"),
        (" 1.5 MiB/s ", "1536K"),
        ("2 MB/s", "2M"),
        ("1,000,000", "1000000"),
        ("Off", "unlimited"),
        ("8am-6pm 2M utc", "unlimited, 08:00-18:00 2M, UTC"),
        ("22:00 - 6:00 off,2048,8:00-12pm=1G; +05:30", "2K, 08:00-12:00 1G, 22:00-06:00 unlimited, +05:30"),
        ("18:00-24:00 1 MiB/s, America/Argentina/Salta,", "unlimited, 18:00-00:00 1M, America/Argentina/Salta"),
    ],
)
def test_it_is_stored_in_a_form_that_can_be_typed_again(typed: str, stored: str):
    policy = POLICY.changed([f"bandwidth={typed}"])
    assert Policy.parse(policy.build()).settings()["bandwidth"] == stored
    assert POLICY.changed([f"bandwidth={stored}"]) == policy


@pytest.mark.parametrize(
    ("typed", "cause"),
    [
        ("", "is not a rate"),
        ("0", "write unlimited"),
        ("20", "add a unit"),
        ("100Mbit", "could mean bits"),
        ("100 Mb/s", "could mean bits"),
        ("08:00-18:00 1,5M, UTC", "use no comma"),
        ("1M, 2M", "is not a rate"),
        ("08:00-18:00 2M", "time zones"),
        ("08:00-18:00 2M, Europe/Atlantis", "not a time zone"),
        ("08:00-18:00 2M, CET", "not a size"),
        ("08:00-18:00 2M, UTC+2", r"east of Greenwich, write only the offset, as in \+02:00"),
        ("08:00-18:00 2M gmt-3:30", "west of Greenwich, write only the offset, as in -03:30"),
        ("8-18 2M, UTC", "not a time of day"),
        ("08:00-24:01 2M, UTC", "not a time of day"),
        ("08:00-18:00, UTC", "neither a range"),
        ("00:00-24:00 2M, UTC", "whole day"),
        ("22:00-06:00 2M, 05:00-07:00 1M, UTC", "overlap"),
    ],
)
def test_what_is_unclear_is_refused_with_its_cause(typed: str, cause: str):
    with pytest.raises(ScoutfsError, match=f"bandwidth: .*{cause}"):
        POLICY.changed([f"bandwidth={typed}"])


@pytest.mark.parametrize(
    ("zone", "time", "rate"),
    [
        ("Europe/Berlin", "2026-01-15 20:59:59", 1),
        ("Europe/Berlin", "2026-01-15 21:00:00", 9),
        ("Europe/Berlin", "2026-01-16 04:59:59", 9),
        ("Europe/Berlin", "2026-01-16 05:00:00", 1),
        ("Europe/Berlin", "2026-07-15 20:00:00", 9),
        ("-03:30", "2026-07-15 01:29:00", 1),
        ("-03:30", "2026-07-15 01:30:00", 9),
    ],
)
def test_a_range_lasts_past_midnight_in_its_own_zone(zone: str, time: str, rate: int):
    schedule = parse_schedule(f"1M, 22:00-06:00 9M, {zone}")
    assert schedule.at(datetime.fromisoformat(f"{time}Z").timestamp()) == rate * MIB


def test_a_policy_without_a_limit_has_no_field_that_version_0_4_0_refuses():
    assert "bandwidth" not in json.loads(POLICY.changed(["bandwidth=1M", "bandwidth=unlimited"]).build())
