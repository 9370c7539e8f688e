"""The tiers of the suite.  Each test is in exactly one of them, and pytest without --tier runs them all."""

import enum
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

_LONG_FOLDERS = [Path(__file__).with_name(name) for name in ("mounted", "world")]


class Tier(enum.StrEnum):
    """The tests of `make test`, `make test-long` and `make test-slow`."""

    QUICK = "quick"
    LONG = "long"
    SLOW = "slow"


def tier_of(item: pytest.Item) -> Tier:
    """Return the tier of a test, by its marks and its folder."""
    if item.get_closest_marker("slow"):
        return Tier.SLOW
    if item.get_closest_marker("smoke"):
        return Tier.QUICK
    if item.get_closest_marker("long") or any(map(item.path.is_relative_to, _LONG_FOLDERS)):
        return Tier.LONG
    return Tier.QUICK


def deselect(
    config: pytest.Config, items: list[pytest.Item], is_unwanted: Callable[[pytest.Item], object]
) -> list[pytest.Item]:
    """Remove the unwanted tests from `items`, and return them."""
    kept: list[pytest.Item] = []
    removed: list[pytest.Item] = []
    for item in items:
        (removed if is_unwanted(item) else kept).append(item)
    items[:] = kept
    config.hook.pytest_deselected(items=removed)
    return removed


class OneTier:
    """Plugin that runs one tier.  The quick tier ends with a line that says what it has left out."""

    def __init__(self, tier: Tier) -> None:
        self._tier = tier
        self._left_out: dict[str, int] = {}

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        """Deselect the other tiers.  This runs after -k, so that it counts only tests that the user asked for."""
        others = deselect(config, items, lambda item: tier_of(item) != self._tier)
        self._left_out = dict(Counter(tier_of(item).value for item in others))
        if hasattr(config, "workeroutput"):
            config.workeroutput["left_out"] = self._left_out

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        """Take the counts from a worker, because under xdist only the workers collect.  One that crashed has none."""
        self._left_out |= getattr(node, "workeroutput", {}).get("left_out", {})

    def pytest_unconfigure(self, config: pytest.Config) -> None:
        """Print the counts after pytest's own summary."""
        if self._tier is Tier.QUICK and self._left_out and not hasattr(config, "workeroutput"):
            counts = " and ".join(f"{count} {tier}" for tier, count in sorted(self._left_out.items()))
            config.get_terminal_writer().line(
                f"Left out: {counts} tests, such as real mounts and simulated clusters. `make test-all` runs them too."
            )
