"""Latency histograms of FUSE requests.  Counting a request takes 0.4 µs, so that every request is counted."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from time import perf_counter
from typing import Any

BOUNDS = (
    *(50e-6, 100e-6, 250e-6, 500e-6),
    *(1e-3, 2.5e-3, 5e-3, 10e-3, 25e-3, 50e-3, 100e-3, 250e-3, 500e-3),
    *(1.0, 2.5, 5.0, 10.0),
)
"""Upper bounds of the buckets in seconds; the last bucket has none."""


def kind_of(handler: str) -> str:
    """Return the kind of request that a handler answers: the binding has several for some."""
    return {"write_with_flags": "write", "read_pages": "read", "read_direct": "read"}.get(handler, handler)


def _new_histogram() -> list[float]:
    """Return the counts of all buckets, and after them the sum of all latencies."""
    return [0] * (len(BOUNDS) + 1) + [0.0]


class RequestLatencies:
    """Histogram for each kind of request."""

    def __init__(self) -> None:
        self._histograms = defaultdict[str, list[float]](_new_histogram)

    def answered(self, name: str, begun: float) -> None:
        """Count a request that began at `begun`, in seconds of `time.perf_counter`."""
        latency = perf_counter() - begun
        histogram = self._histograms[name]
        histogram[bisect_left(BOUNDS, latency)] += 1
        histogram[-1] += latency

    def fields(self) -> dict[str, Any]:
        """Return the histograms for `.scoutfs/metrics`."""
        sums = defaultdict[str, list[float]](_new_histogram)
        for name, histogram in self._histograms.items():
            kind = kind_of(name)
            sums[kind] = [one + other for one, other in zip(sums[kind], histogram)]
        kinds = {
            kind: {"counts": histogram[:-1], "total_secs": round(histogram[-1], 6)}
            for kind, histogram in sorted(sums.items())
        }
        return {"bounds_secs": BOUNDS, "kinds": kinds}
