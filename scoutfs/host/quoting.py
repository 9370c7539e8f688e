"""Quoting of file names, which are bytes, in the styles of GNU ls."""

import re
import sys
from collections.abc import Callable, Iterator
from typing import Any

Quote = Callable[[bytes], bytes]

_ESCAPES = frozendict({7: "a", 8: "b", 9: "t", 10: "n", 11: "v", 12: "f", 13: "r"})
_PLAIN = re.compile(rb"[A-Za-z0-9%+,\-./:@_\]{}][A-Za-z0-9%+,\-./:@_\]{}#~]*")
"""Pattern for names that need no quoting in a shell."""
_DOUBLE_QUOTED = re.compile(rb"[A-Za-z0-9 '%+,\-./:@_]*")
"""Pattern for names that can simply be put in double quotes, which is preferred if they contain a single quote."""


def literal(name: bytes) -> bytes:
    """Return the name unchanged."""
    return name


def escaped(name: bytes, *, space: bool = True) -> bytes:
    r"""Return the name with C escapes like `ls -b`: `\n`, and `\377` for bytes that are not printable characters."""
    pieces = []
    for piece, valid in _characters(name):
        if not valid or not piece.isprintable():
            pieces.append(_escape(piece, valid))
        elif piece == "\\" or (piece == " " and space):
            pieces.append("\\" + piece)
        else:
            pieces.append(piece)
    return "".join(pieces).encode()


def shell_quoted(name: bytes) -> bytes:
    """Return the name quoted for a shell, as `ls` prints it on a terminal (style shell-escape)."""
    if _PLAIN.fullmatch(name):
        return name
    pieces = list(_characters(name))
    if all(valid and piece.isprintable() for piece, valid in pieces):
        if b"'" not in name:
            return name if not _needs_quotes(name) else b"'" + name + b"'"
        if _DOUBLE_QUOTED.fullmatch(name):
            return b'"' + name + b'"'
    text = "'"
    inside = True  # True within plain '...' quotes, False within $'...'
    for piece, valid in pieces:
        if not valid or not piece.isprintable():
            text += ("'$'" if inside else "") + _escape(piece, valid)
            inside = False
            continue
        if piece == "'":
            text += "'\\''"
        else:
            text += piece if inside else "''" + piece
        inside = True
    return (text + "'").encode()


def quoting(stream: Any = None) -> Quote:
    """Return the default quoting: `shell_quoted` on a terminal, else `literal`."""
    return shell_quoted if (stream or sys.stdout).isatty() else literal


def shown(name: bytes) -> str:
    """Return a name as text for a message, with unprintable characters escaped."""
    return escaped(name, space=False).decode()


def _characters(name: bytes) -> Iterator[tuple[str, bool]]:
    """Yield `(character, True)` for each valid UTF-8 character of a name, and `(chr(byte), False)` for other bytes."""
    for character in name.decode("utf-8", "surrogateescape"):
        if "\udc80" <= character <= "\udcff":
            yield chr(ord(character) - 0xDC00), False
        else:
            yield character, True


def _escape(character: str, valid: bool) -> str:
    if valid and ord(character) in _ESCAPES:
        return "\\" + _ESCAPES[ord(character)]
    raw = character.encode() if valid else bytes([ord(character)])
    return "".join(f"\\{byte:03o}" for byte in raw)


def _needs_quotes(name: bytes) -> bool:
    return bool(re.search(rb"[\x20!\"$&()*;<=>?\[\\^`|]", name)) or name[:1] in (b"#", b"~") or name == b""


def printable(name: bytes) -> str:
    """Decode a name that a user has chosen, with "?" for each unprintable character and invalid byte."""
    return "".join(it if it.isprintable() else "?" for it in name.decode(errors="surrogateescape"))
