"""Values that are too long for one item, and are split into parts of 896 bytes (spec 01 §3.14, §3.17)."""

from scoutfs.format.block import BlockError, FormatError
from scoutfs.format.btree import MAX_VALUE_SIZE
from scoutfs.format.checksum import Buffer


def split_parts(data: Buffer) -> list[bytes]:
    """Split `data` into 896-byte parts, of which the last may be shorter.  Empty data has no parts."""
    return [bytes(data[start : start + MAX_VALUE_SIZE]) for start in range(0, len(data), MAX_VALUE_SIZE)]


def join_parts(parts: list[bytes], size: int, what: str) -> bytes:
    """Return the value of `size` bytes that was split into `parts`.

    Raises BlockError for a wrong number of parts or a part of wrong length.
    """
    # Fast path: most attributes have a single part, and a scan decodes millions of them.
    if len(parts) == 1 and 0 < len(parts[0]) == size <= MAX_VALUE_SIZE:
        return parts[0]
    sizes = [len(part) for part in split_parts(bytes(size))]
    if len(parts) != len(sizes):
        raise BlockError(what, "number of parts", len(parts), len(sizes))
    for index, (part, expected) in enumerate(zip(parts, sizes, strict=True)):
        if len(part) != expected:
            raise BlockError(f"{what} part {index}", "length", len(part), expected)
    return b"".join(parts)


SYMLINK_MAX_SIZE = 4096
"""Maximum size of a symlink target in bytes, including the terminating null."""


def split_target(target: bytes) -> list[bytes]:
    """Return the item values for the target of a symbolic link, by part number; `target` has no terminating null.

    The size of the inode is the length of the target plus one.  Raises FormatError for a target that is too long, empty
    or contains a null.
    """
    if not target or b"\0" in target or len(target) >= SYMLINK_MAX_SIZE:
        raise FormatError(
            f"invalid target of a symbolic link: {len(target)} bytes, 1 to {SYMLINK_MAX_SIZE - 1} allowed"
        )
    return split_parts(target + b"\0")


def join_target(parts: list[bytes], size: int, what: str) -> bytes:
    """Reassemble a symlink target, without its null.  `size` is the inode's size.  Raises BlockError."""
    if not 1 <= size <= SYMLINK_MAX_SIZE:
        raise BlockError(what, "size", size)
    target = join_parts(parts, size, what)
    if target[-1]:
        raise BlockError(what, "terminating null", target[-1], 0)
    return target[:-1]
