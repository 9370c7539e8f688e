"""The inode attributes of `get-attr-x` and `set-attr-x`, and their command-line options (spec 06 §6.1, §7)."""

from typing import NamedTuple


class Attribute(NamedTuple):
    """An inode attribute: its name, the letter of its short option, and its help text."""

    name: str
    letter: str
    what: str


ATTRIBUTES = (
    Attribute("meta_seq", "m", "transaction of the last change"),
    Attribute("data_seq", "d", "transaction of the last data change"),
    Attribute("data_version", "v", "data version"),
    Attribute("online_blocks", "n", "number of online 4 KiB blocks"),
    Attribute("offline_blocks", "f", "number of offline 4 KiB blocks"),
    Attribute("ctime", "c", "time of the last change"),
    Attribute("crtime", "r", "creation time"),
    Attribute("size", "s", "size in bytes"),
    Attribute("retention", "t", "1 if the file cannot be changed or deleted"),
    Attribute("project_id", "p", "project, 0 for none"),
)
"""All attributes, in output order."""
READ_ONLY = frozenset({"meta_seq", "data_seq", "online_blocks", "offline_blocks"})
"""Attributes that only the filesystem can change."""
TIMES = frozenset({"ctime", "crtime"})
"""Attributes that are times in nanoseconds."""
