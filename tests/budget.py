"""Budgets of randomised tests: small and fixed for CI, large for `make soak`.

`SCOUTFS_SOAK=1` selects the large budgets, and other numbers scale them.
`SCOUTFS_SEED` is the first seed, by default 1.
"""

import math
import os
from collections.abc import Callable
from typing import cast

import pytest

_SCALE = float(os.environ.get("SCOUTFS_SOAK", "0"))
SOAK = _SCALE > 0
SEED = int(os.environ.get("SCOUTFS_SEED", "1"))

soak = pytest.mark.soak
"""Mark for a test that `make soak` runs with a larger budget."""


def only_soak[Test: Callable[..., object]](test: Test) -> Test:
    """Mark a test that only `make soak` runs: a long variation of one in CI."""
    return soak(pytest.mark.only_soak(test))


def budget[Value](quick: Value, long: Value) -> Value:
    """Return `quick` in CI, `long` in `make soak`.

    The scale applies to what `long` adds to a count or a duration.  Lists of cases are never shortened.
    """
    if isinstance(quick, int | float) and isinstance(long, int | float) and long > quick:
        return cast(Value, quick + math.ceil(_SCALE * (long - quick)))
    return long if SOAK else quick


def examples(quick: int) -> int:
    """Return the number of hypothesis examples, `quick` in CI."""
    return budget(quick, 100 * quick)
