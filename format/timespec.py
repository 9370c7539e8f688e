"""Timestamps (spec 01 §3.1)."""

from __future__ import annotations

from construct import Int32ul, Int64ul, Padding, Struct

Timespec = Struct("sec" / Int64ul, "nsec" / Int32ul, "pad" / Padding(4))
"""16 bytes: seconds and nanoseconds.

In inodes, seconds count from the epoch; values from 2^63 on are negative.  In quorum blocks the value
is the monotonic clock of the writing host.
"""
