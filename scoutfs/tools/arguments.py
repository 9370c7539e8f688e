"""Conventions of the command lines: `-m META DATA`, and the error messages and exit statuses (spec 01 §6.2)."""

import os
import re
import sys
from collections.abc import Callable, Sequence
from itertools import takewhile
lazy import importlib.metadata

from scoutfs.errors import ScoutfsError, UsageError

EXIT_USAGE = 64


class Refusal(ScoutfsError):
    """An error whose message goes to standard output instead of standard error, as in the kernel module's tool."""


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
    if re.fullmatch(r"[0-9]+(\.[0-9]+)? ?\w*", word):
        return False
    return "/" in word or (os.path.exists(word) and not os.path.isdir(word))


def usage_message(program: str, message: object) -> str:
    """Return the lines that report a wrong command line."""
    return f"{program}: {message}\nTry `{program} --help' for more information.\n"


def run_command(command: str, program: str, body: Callable[[], int]) -> int:
    """Call `body`, print any error in the style of the kernel module's tool, and return the exit status.

    command: the name of the subcommand, for failure messages
    program: the name under which it was invoked, for usage messages

    UsageError prints `PROGRAM: MESSAGE` and a hint, and gives status 64.  ScoutfsError prints its message and
    `scoutfs: COMMAND failed: STRERROR (ERRNO)`, and gives status 1.  So does OSError; see `output_lost`.
    """
    try:
        status = body()
        sys.stdout.flush()
        return status
    except OSError as error:
        output_lost(program, error)
        return 1
    except UsageError as error:
        sys.stderr.write(usage_message(program, error))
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


def version() -> str:
    """Return the line that `--version` prints."""
    return f"scoutfs {importlib.metadata.version('scoutfs')}"
