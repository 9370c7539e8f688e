"""The timing, filtering and wording of long waits."""

from scoutfs.waits import NewWaits, Stopwatch, shows_outage, waits_text


def test_overlapping_waits_are_logged_once() -> None:
    new_waits = NewWaits()
    ages = [*range(30), *[9, 10] * 20, *range(15)]
    assert [now for now, age in enumerate(ages) if new_waits.sample({"I/O": age}, now)] == [10, 80]


def test_successive_waits_do_not_add_up() -> None:
    stopwatch = Stopwatch()
    for now in range(20):
        waits = stopwatch.sample([("busy", now), ("stuck", None), ("stuck", now)], now)
    assert waits == {"busy": 0, "stuck": 19}


def test_the_text_is_bounded_and_shows_no_outage() -> None:
    assert waits_text({"a": 9.9}) == ""
    text = waits_text({f"node {nr}": 10.0 for nr in range(100)})
    assert text.endswith("for node 11 (10 s), for 88 more")
    assert not shows_outage(text)
    assert shows_outage(f"this node was fenced; {text}")
