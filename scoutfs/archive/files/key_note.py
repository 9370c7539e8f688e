"""The note in which a volume keeps the key of its archive (spec 08 §10.1).  Pure.

Linux lets only those who may read a file read its attributes, on a node of any kind.  The notes are on a file that only
root may read, and whose retention flag forbids chmod and chown.
"""

from collections.abc import Mapping
from typing import Any

from scoutfs.archive.files.marks import PREFIX
from scoutfs.archive.targets.cipher import ArchiveKey

NOTES = "key."
"""Start of the note's name.  The archive's name follows, so an interrupted `init --force` keeps the earlier key."""


def key_in(note: Mapping[str, Any], archive: str) -> ArchiveKey | None:
    """Return the key in a note, or None unless it is that of `archive`."""
    key = ArchiveKey(bytes.fromhex(note["secret"])) if note else None
    return key if key and key.archive == archive else None


def is_secret(name: bytes) -> bool:
    """Return True if no tool may show the value of this xattr."""
    return name.startswith(PREFIX + NOTES.encode())
