"""Tags in attribute names, and the numbers in tagged names (spec 06 §4.3, §4.4)."""

from typing import NamedTuple

from scoutfs.files.errors import FileError
from scoutfs.format.xattr import TOTL_MAX_NUMBERS

_PREFIX = b"scoutfs."
_TAG_SIZE = len(b"hide.")
_TAGGED_MIN = len(_PREFIX) + _TAG_SIZE + 1
_MAX = 2**64 - 1


class BadTag(FileError):
    """An attribute name with invalid tags or numbers (EINVAL)."""


class Tags(NamedTuple):
    """Tags of an attribute name."""

    hide: bool = False
    indx: bool = False
    srch: bool = False
    totl: bool = False


NO_TAGS = Tags()
_NAMES = tuple(f"{field}.".encode() for field in Tags._fields)


def parse_tags(name: bytes) -> Tags:
    """Return the tags of an attribute name; names without the scoutfs. prefix and very short names have none.

    Raises BadTag if the prefix is not followed by a tag, or if a tag is repeated.
    """
    if not name.startswith(_PREFIX) or len(name) < _TAGGED_MIN:
        return NO_TAGS
    found = set()
    start = len(_PREFIX)
    while (tag := name[start : start + _TAG_SIZE]) in _NAMES:
        if tag in found:
            raise BadTag(f"attribute {name!r}: tag {tag.decode()} is repeated")
        found.add(tag)
        start += _TAG_SIZE
    if not found:
        raise BadTag(f"attribute {name!r}: no tag after {_PREFIX.decode()}")
    return Tags(*(tag in found for tag in _NAMES))


def is_hidden(name: bytes) -> bool:
    """Return True if listxattr(2) omits the name."""
    try:
        return parse_tags(name).hide
    except BadTag:
        return False


def totl_name(name: bytes) -> tuple[int, int, int]:
    """Return the three numbers at the end of the name of a totl attribute.  Raises BadTag."""
    first, second, third = _numbers(name, 3)
    return first, second, third


def indx_name(name: bytes) -> tuple[int, int]:
    """Return the (major, minor) numbers at the end of the name of an indx attribute.  Raises BadTag."""
    major, minor = _numbers(name, 2)
    if major > 255:
        raise BadTag(f"attribute {name!r}: major {major} exceeds the maximum of 255")
    return major, minor


def parse_number(text: bytes) -> int:
    """Parse a number of up to 64 bits: decimal, hexadecimal with 0x, or octal with 0.  Raises BadTag.

    As in the kernel module, the text ends at a null byte, which may be preceded by one newline.
    """
    bad = BadTag(f"{text!r} is not a 64-bit number")
    if not 1 <= len(text) <= TOTL_MAX_NUMBERS or text.endswith(b"\n"):
        raise bad
    digits, null, _ = text.partition(b"\0")
    if null:
        digits = digits.removesuffix(b"\n")
    if digits[:2].lower() == b"0x":
        base = 16
        digits = digits[2:]
        allowed = b"0123456789abcdefABCDEF"
    elif digits[:1] == b"0":
        base = 8
        allowed = b"01234567"
    else:
        base = 10
        allowed = b"0123456789"
    if not digits or digits.strip(allowed):
        raise bad
    number = int(digits, base)
    if number > _MAX:
        raise bad
    return number


def _numbers(name: bytes, count: int) -> list[int]:
    fields = name.rsplit(b".", count)
    if len(fields) != count + 1:
        raise BadTag(f"attribute {name!r}: the name must end in {count} numbers")
    return [parse_number(field) for field in fields[1:]]
