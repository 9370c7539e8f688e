"""Quota rules (spec 01 §3.18), which require format version 2."""

from enum import IntEnum, IntFlag

from construct import Array, Int8ul, Int64ul, Padding, Struct

QuotaRule = Struct(
    "name_val" / Array(3, Int64ul),
    "limit" / Int64ul,
    "prio" / Int8ul,
    "op" / Int8ul,
    "rule_flags" / Int8ul,
    "name_source" / Array(3, Int8ul),
    "name_flags" / Array(3, Int8ul),
    "pad" / Padding(7),
)
"""A quota rule (48 bytes).  The key of its item contains the `hash64` of these bytes."""


class QuotaOp(IntEnum):
    """Resource that a rule limits."""

    INODE = 0
    DATA = 1


class QuotaRuleFlag(IntFlag):
    """Flags of a quota rule as a whole (`rule_flags`)."""

    TOTL_COUNT = 1


class QuotaSource(IntEnum):
    """The source of one of the three numbers in a rule's name: a constant, or an attribute of the inode."""

    LITERAL = 0
    PROJ = 1
    UID = 2
    GID = 3


class QuotaNameFlag(IntFlag):
    """Flags for each of the three numbers in a rule's name (`name_flags`)."""

    SELECT = 1
