"""Setup of the standard streams, to cope with closed descriptors and with paths that are not valid UTF-8."""

import codecs
import io
import os
import sys

_OCTAL = "scoutfs-octal"
"""Name of the error handler for characters that standard error cannot encode."""
_SURROGATES = 0xDC00
"""Offset that maps a non-UTF-8 byte to its surrogate escape character (PEP 383)."""


def open_missing_streams() -> None:
    """Open /dev/null for each closed standard stream, so that no device, pipe or socket gets its descriptor number.

    Standard output is opened read-only, so that printing still fails.  Output to a missing standard error is dropped.
    Standard input and output also accept paths that are not UTF-8 after this call.
    """
    for fd, (name, flags) in enumerate((("stdin", os.O_RDONLY), ("stdout", os.O_RDONLY), ("stderr", os.O_WRONLY))):
        try:
            os.fstat(fd)
        except OSError:
            os.set_inheritable(os.open(os.devnull, flags), True)  # gets the lowest free number, which is `fd`
            setattr(sys, name, os.fdopen(fd, "w" if fd else "r", closefd=False))
    for stream in (sys.stdin, sys.stdout):
        if isinstance(stream, io.TextIOWrapper):
            # Paths that are not UTF-8 are printed unchanged.
            stream.reconfigure(errors="surrogateescape")
    if isinstance(sys.stderr, io.TextIOWrapper):
        codecs.register_error(_OCTAL, _octal)
        sys.stderr.reconfigure(errors=_OCTAL)


def _octal(error: UnicodeError) -> tuple[str | bytes, int]:
    r"""Escape the non-UTF-8 bytes of a path as `\377`, like coreutils, instead of as `\udcff`."""
    if isinstance(error, UnicodeEncodeError):
        character = error.object[error.start]
        if "\udc80" <= character <= "\udcff":
            return f"\\{ord(character) - _SURROGATES:03o}", error.start + 1
    return codecs.backslashreplace_errors(error)
