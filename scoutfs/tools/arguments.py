"""Options, numbers and errors with the messages and exit statuses of the kernel module's tool (spec 01 §6.1, §6.2).

`scan` serves the commands whose messages argparse cannot reproduce, such as mkfs; the others use
`scoutfs.tools.parser`.  Options and operands can be mixed, and long options abbreviated.  A wrong command line raises
`UsageError`.
"""

from __future__ import annotations

import os
import re
import sys
import textwrap
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile

from scoutfs.errors import ScoutfsError, UsageError

EXIT_USAGE = 64

_U64_MAX = 2**64 - 1

_NUMBER = r"0[xX][0-9a-fA-F]+|0[0-7]*|[1-9][0-9]*"

_DIGITS_MAX = 40
"""Maximum number of decimal digits to convert: far more than 64 bits need, and few enough for int()."""

_SHIFTS = {"K": 10, "M": 20, "G": 30, "T": 40, "P": 50}

_USAGE_WIDTH = 79


class BadValue(UsageError):
    """Invalid value of an option."""


class Information(Exception):
    """Signal raised at an option like --help; its text is printed, and the command does not run."""


class Refusal(ScoutfsError):
    """Error whose text goes to standard output, as in the kernel module's tool."""


@dataclass(frozen=True, slots=True)
class Option:
    """Option of a command; `letter` is empty if it has only a long name."""

    name: str
    letter: str = ""
    takes_value: bool = False


def scan(argv: Sequence[str], options: Sequence[Option]) -> Iterator[tuple[Option | None, str]]:
    """Yield each option of `argv` with its value, in order, then each operand with None as its option.

    Raises UsageError at an option that is unknown or lacks its value.
    """
    operands: list[str] = []
    words = list(argv)
    while words:
        word = words.pop(0)
        if word == "--":
            operands += words
            break
        if word.startswith("--"):
            yield _long(word[2:], words, options)
        elif word.startswith("-") and word != "-":
            yield from _short(word[1:], words, options)
        else:
            operands.append(word)
    for operand in operands:
        yield None, operand


def scan_names(argv: Sequence[str], options: Sequence[Option], usage: str, help: str) -> Iterator[tuple[str, str]]:
    """Yield the long name of each option with its value, then each operand with "" as its name.

    Raises Information at the options --usage and --help, which every command has, and UsageError.
    """
    for option, value in scan(argv, (*options, Option("usage"), Option("help", "h"))):
        name = option.name if option else ""
        if name in ("usage", "help"):
            raise Information(usage if name == "usage" else f"{usage}\n{help}")
        yield name, value


def expand_devices(argv: Sequence[str], form: str = "META DATA", *, ambiguous: bool = False) -> list[str]:
    """Return `argv` with the first occurrence of the words `-m META DATA` replaced by `form`.

    form: words with which the command's parser takes its devices; DATA is optional in `argv` if `form` does not use it
    ambiguous: the words can have another meaning, such as `-m SIZE DEVICE`; replace them only if they are paths
    """
    words = list(argv)
    end = words.index("--") if "--" in words else len(words)

    def is_device(word: str) -> bool:
        return not word.startswith("-") and (not ambiguous or _is_path(word))

    needed = 2 if "DATA" in form else 1
    for at in range(end):
        if words[at] != "-m":
            continue
        following = takewhile(is_device, words[at + 1 : end])
        given = dict(zip(("META", "DATA"), following, strict=False))
        if "DATA" not in form and not _is_path(given.get("DATA", "")):
            given.pop("DATA", None)  # that word is an ordinary operand
        if len(given) >= needed:
            words[at : at + 1 + len(given)] = [given.get(word, word) for word in form.split()]
            break
    return words


def _is_path(word: str) -> bool:
    """Return True if `word` names a device.  A size or a number never does, even if a file has that name."""
    if re.fullmatch(r"[0-9]\w*", word):
        return False
    return "/" in word or (os.path.exists(word) and not os.path.isdir(word))


def parse_size(text: str) -> int:
    """Parse a size in bytes: a number in C notation with an optional suffix K, M, G, T or P (powers of 1024).

    Text after the suffix is ignored: 80MB is 80M. Raises BadValue.
    """
    match = re.match(_NUMBER, text)
    number = _number(match[0]) if match else 0
    suffix = text[match.end() :] if match else text
    if not match or (suffix and suffix[0] not in _SHIFTS):
        raise BadValue(f"unknown suffix: '{suffix[:1]}'")
    size = number << _SHIFTS[suffix[0]] if suffix else number
    if size > _U64_MAX:
        raise BadValue(f"size too big: '{text}'")
    return size


def parse_number(text: str) -> int:
    """Parse a 64-bit number in C notation; raises BadValue."""
    if not re.fullmatch(_NUMBER, text) or _number(text) > _U64_MAX:
        raise BadValue(f"invalid 64bit value: '{text}'")
    return _number(text)


def run_command(command: str, program: str, body: Callable[[], int]) -> int:
    """Run the body of `command`, invoked as `program`, and return its exit status.

    Errors are printed:
    UsageError: `PROGRAM: MESSAGE` and a hint, status 64
    ScoutfsError: its message and `scoutfs: COMMAND failed: STRERROR (ERRNO)`, status 1
    OSError: see `output_lost`, status 1
    """
    try:
        try:
            status = body()
        except Information as information:
            print(information)
            status = 0
        sys.stdout.flush()
        return status
    except OSError as error:
        output_lost(program, error)
        return 1
    except UsageError as error:
        hint = f"Try `{program} --help' or `{program} --usage' for more information."
        print(f"{program}: {error}", textwrap.fill(hint, _USAGE_WIDTH), sep="\n", file=sys.stderr)
        return EXIT_USAGE
    except ScoutfsError as error:
        failed = f"scoutfs: {command} failed: {os.strerror(error.errno)} ({error.errno})"
        print(error, file=sys.stdout if isinstance(error, Refusal) else sys.stderr)
        print(failed, file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print(f"scoutfs: {command} was interrupted", file=sys.stderr)
        return 130


def output_lost(program: str, error: OSError) -> None:
    """Report that a write to standard output failed, unless the reader closed the pipe.

    Raises the error again if it belongs to a named file.
    """
    if error.filename is not None:
        raise error
    # Otherwise the interpreter reports another error when it flushes the buffer at exit.
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    if not isinstance(error, BrokenPipeError):
        print(f"{program}: standard output: {error.strerror}", file=sys.stderr)


def _long(word: str, words: list[str], options: Sequence[Option]) -> tuple[Option, str]:
    """Return the long option that `word` names or abbreviates, and its value, which may be popped from `words`."""
    name, equals, value = word.partition("=")
    found = [option for option in options if option.name.startswith(name)]
    exact = [option for option in found if option.name == name]
    if not found:
        raise UsageError(f"unrecognized option '--{name}'")
    if len(found) > 1 and not exact:
        possibilities = " ".join(f"'--{option.name}'" for option in found)
        raise UsageError(f"option '--{word}' is ambiguous; possibilities: {possibilities}")
    option = (exact or found)[0]
    if not option.takes_value and equals:
        raise UsageError(f"option '--{option.name}' doesn't allow an argument")
    if option.takes_value and not equals:
        if not words:
            raise UsageError(f"option '--{option.name}' requires an argument")
        value = words.pop(0)
    return option, value


def _short(cluster: str, words: list[str], options: Sequence[Option]) -> Iterator[tuple[Option, str]]:
    """Yield the options of a word of letters with their values; the last value may be popped from `words`."""
    while cluster:
        letter = cluster[0]
        cluster = cluster[1:]
        option = next((option for option in options if option.letter == letter), None)
        if option is None:
            raise UsageError(f"invalid option -- '{letter}'")
        if not option.takes_value:
            yield option, ""
            continue
        if not cluster:
            if not words:
                raise UsageError(f"option requires an argument -- '{letter}'")
            cluster = words.pop(0)
        yield option, cluster
        return


def _number(text: str) -> int:
    """Convert text that matches `_NUMBER`."""
    if text[:2] in ("0x", "0X"):
        return int(text, 16)
    if text.startswith("0"):
        return int(text, 8)
    return int(text[:_DIGITS_MAX])


def version() -> str:
    """Return the line that `--version` prints."""
    import importlib.metadata

    return f"scoutfs {importlib.metadata.version('scoutfs')}"
