"""Timestamps (spec 01 §3.1)."""

from construct import Int32ul, Int64ul, Padding, Struct

Timespec = Struct("sec" / Int64ul, "nsec" / Int32ul, "pad" / Padding(4))
"""A timestamp in seconds and nanoseconds (16 bytes).

In inodes, the seconds count from the epoch, and values of 2^63 or more are negative.  In quorum blocks, the value comes
from the monotonic clock of the host that wrote it.
"""
