"""Command-line parsing that reproduces the messages and exit statuses of the kernel module's tool (spec 01 §6.1, §6.2).

`scan` is for commands such as mkfs, whose messages argparse cannot reproduce; the others use `scoutfs.tools.parser`.
Options and operands can be mixed, and long options can be abbreviated.  An invalid command line raises `UsageError`.
"""

import os
import re
import sys
import textwrap
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
lazy import importlib.metadata

from scoutfs.errors import ScoutfsError, UsageError

EXIT_USAGE = 64

_U64_MAX = 2**64 - 1

_NUMBER = r"0[xX][0-9a-fA-F]+|0[0-7]*|[1-9][0-9]*"

_DIGITS_MAX = 40
"""Maximum number of decimal digits to convert: far more than 64 bits need, and few enough for int()."""

_SHIFTS = {"K": 10, "M": 20, "G": 30, "T": 40, "P": 50}

_USAGE_WIDTH = 79


class BadValue(UsageError):
    """Raised if an option has an invalid value."""


class Information(Exception):
    """Raised by an option such as --help, to print the exception's text instead of running the command."""


class Refusal(ScoutfsError):
    """An error whose message goes to standard output instead of standard error, as in the kernel module's tool."""


@dataclass(frozen=True, slots=True)
class Option:
    """The definition of a command-line option.  `letter` is empty if it has only a long name."""

    name: str
    letter: str = ""
    takes_value: bool = False


def scan(argv: Sequence[str], options: Sequence[Option]) -> Iterator[tuple[Option | None, str]]:
    """Yield (option, value) for each option in `argv`, in order, and then (None, operand) for each operand.

    Raises UsageError on reaching an unknown option, or one whose value is missing.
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
    """Yield (long name, value) for each option in `argv`, and then ("", operand) for each operand.

    Raises Information for --usage and --help, which every command accepts, and UsageError for an invalid option.
    """
    for option, value in scan(argv, (*options, Option("usage"), Option("help", "h"))):
        name = option.name if option else ""
        if name in ("usage", "help"):
            raise Information(usage if name == "usage" else f"{usage}\n{help}")
        yield name, value


def expand_devices(argv: Sequence[str], form: str = "META DATA", *, ambiguous: bool = False) -> list[str]:
    """Rewrite the first `-m META DATA` in `argv` into the form in which a command's own parser takes its devices.

    form: the replacement, such as "-m META -p DATA"; if it does not contain DATA, that device is optional in `argv`
    ambiguous: True if -m has another meaning too, as in `-m SIZE DEVICE`; then only words that are paths are replaced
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
    """Return True if `word` looks like a device path.  A size or number never does, even if a file has that name."""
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
    """Call `body`, print any error in the style of the kernel module's tool, and return the exit status.

    command: the name of the subcommand, for failure messages
    program: the name under which it was invoked, for usage messages

    UsageError prints `PROGRAM: MESSAGE` and a hint, and gives status 64.  ScoutfsError prints its message and
    `scoutfs: COMMAND failed: STRERROR (ERRNO)`, and gives status 1.  So does OSError; see `output_lost`.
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

    An error that names a file is not about standard output, and is re-raised.
    """
    if error.filename is not None:
        raise error
    # Redirect the stream, or the interpreter would report a second error when it flushes the buffer at exit.
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    if not isinstance(error, BrokenPipeError):
        print(f"{program}: standard output: {error.strerror}", file=sys.stderr)


def _long(word: str, words: list[str], options: Sequence[Option]) -> tuple[Option, str]:
    """Parse a long option, which may be abbreviated, into (option, value).  The value may be popped from `words`."""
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
    """Yield (option, value) for each letter of a group such as `-fAV2`.  The last value may be popped from `words`."""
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
    """Convert a hexadecimal, octal or decimal literal that matches `_NUMBER` to an integer."""
    if text[:2] in ("0x", "0X"):
        return int(text, 16)
    if text.startswith("0"):
        return int(text, 8)
    return int(text[:_DIGITS_MAX])


def version() -> str:
    """Return the line that `--version` prints."""
    return f"scoutfs {importlib.metadata.version('scoutfs')}"
