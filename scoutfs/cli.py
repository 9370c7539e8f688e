"""Command line interface `scoutfs COMMAND`: imports the module of a command and runs it.

The module of a command has its name, and is in `scoutfs.tools` or in one of its families.  It has either
`add_parser(subparsers)` and `run(args) -> int`, or, if it has to parse options exactly like the original,
`main(argv) -> int`.  The quota commands are functions of one module.
"""

from __future__ import annotations

import importlib
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from types import MappingProxyType

from scoutfs.errors import ScoutfsError
from scoutfs.host.standard_streams import open_missing_streams
from scoutfs.tools.arguments import CommandParser, expand_devices, output_lost, version

GROUPS: Mapping[str, Mapping[str, str]] = MappingProxyType(
    {
        "Create and change volumes": {
            "mkfs": "create a volume on one or two devices",
            "key": "create or rotate the shared key that authenticates nodes",
            "resize-devices": "grow a mounted volume",
            "trim": "discard the free blocks of an unmounted volume, so that images shrink",
            "member": "list, add, remove or replace the members of a mounted volume; choose the leader",
            "change-quorum-config": "replace all quorum slots of a volume",
            "change-format-version": "upgrade the format version of an unmounted volume",
            "check-fencing": "test from two hosts whether devices support fencing by persistent reservations",
            "change-fencing": "switch an unmounted volume between persistent reservations and the fence daemon",
            "change-kernel-hosts": "record whether hosts running the kernel module share a volume",
            "prepare-empty-data-device": "replace the data device of a volume whose files have no data on it",
        },
        "Watch a cluster": {
            "status": "show the leader, missing members, blocked requests and problems; also a Nagios plugin",
            "quorum": "show the quorum slots of a volume, its leader and members; `quorum watch` follows them live",
            "metrics": "print or serve Prometheus metrics",
            "counters": "print the statistics counters of a mount",
            "locks": "list the holders and waiters of file locks on all hosts",
            "confirm-dead": "confirm that failed nodes are dead when fencing does not work",
        },
        "Check and repair": {
            "fsck": "check and repair a volume",
            "undo": "undo an fsck repair",
            "print": "print the structures on a metadata device",
        },
        "Read a volume, which need not be mounted": {
            "ls": "list directories",
            "tree": "show directories of a volume as a tree",
            "stat": "print all attributes of files",
            "cat": "write the contents of files to standard output",
            "cp": "copy files and whole trees out of a volume, with all attributes",
            "find": "find files by name, type, size, time, attributes",
            "xattr": "print extended attributes of files",
            "df": "show the free space of a volume",
        },
        "Search the indexes": {
            "walk-inodes": "list inodes sorted by their last change",
            "search-xattrs": "list inodes that have a given srch attribute",
            "read-xattr-totals": "print the totals of totl attributes",
            "read-xattr-index": "list inodes by their indx attributes",
            "ino-path": "print the paths of an inode",
            "get-referring-entries": "print the directory entries of an inode",
            "get-allocated-inos": "print the inode numbers in use",
        },
        "Work with mounted files": {
            "run": "run a program that needs /sys/fs/scoutfs",
            "sync": "write all changes of a mount to stable storage",
            "statfs": "print information about a mounted volume",
            "get-fiemap": "print the extents of a file",
            "move-blocks": "move extents between mounted files without copying data",
            "get-attr-x": "print the attributes of a mounted file that stat(2) does not return",
            "set-attr-x": "change project, retention and other attributes of a mounted file",
            "list-hidden-xattrs": "print the hidden extended attributes of a mounted file",
        },
        "Archive": {
            "archive": "set up the archiver, show its state; copy, release, recall, verify, undelete and restore files",
            "data-versions": "list files with their data versions",
            "release": "free the blocks of mounted files whose data is archived",
            "stage": "write archived data back to mounted files",
            "punch-offline": "turn offline extents of a mounted file into holes",
            "setattr": "set size, times and offline data of a new file on a mount",
            "data-waiting": "list tasks that are waiting for offline data",
            "data-wait-err": "return an error to tasks that are waiting for offline data",
        },
        "Quotas": {
            "quota": "set limits for users, groups and projects, and report their usage",
            "quota-add": "add a quota rule",
            "quota-del": "delete a quota rule",
            "quota-list": "list all quota rules",
            "quota-wipe": "delete all quota rules",
            "quota-restore": "add quota rules from the output of quota-list",
        },
        "Experiment": {
            "cluster": "create a disposable cluster on this host and inject faults",
            "simulate": "run a simulated cluster from a seed and print what happened",
        },
    }
)
"""Commands with one line of help each, under the headings of `scoutfs help`."""

COMMANDS: Mapping[str, str] = MappingProxyType(
    {name: summary for group in GROUPS.values() for name, summary in group.items()}
)
"""One line of help for each command."""

_USE_MOUNTS = frozenset({"df", "stat", "resize-devices"}).union(
    *(GROUPS[heading] for heading in ("Search the indexes", "Work with mounted files", "Archive", "Quotas"))
)
"""Commands that use the files of a mount, and have nothing to clean up."""

_INDEX_QUERIES = ("walk-inodes", "search-xattrs", "read-xattr-totals", "read-xattr-index", "ino-path")

_DEVICE_FORMS: Mapping[str, str] = MappingProxyType(
    {
        **dict.fromkeys(("undo", "trim", "check-fencing", "change-fencing"), "META DATA"),
        **dict.fromkeys(("change-format-version", "prepare-empty-data-device"), "META DATA"),
        **dict.fromkeys(("print", "status", "quorum", "change-quorum-config", "change-kernel-hosts"), "META"),
        **dict.fromkeys(_INDEX_QUERIES, "-m META -p DATA"),
        "member": "-p META",
        "confirm-dead": "-m META",
    }
)
"""Expansion of `-m META DATA`, for the commands that take devices and do not parse these words themselves."""

_AMBIGUOUS = frozenset({"trim", "member", "confirm-dead", *_INDEX_QUERIES})
"""Commands in which the two words after -m need not be devices."""

_PACKAGES = ("tools", "tools.reading", "tools.mounted", "tools.indexes", "tools.offline")
"""Packages in `scoutfs` with modules of commands."""

_OTHER_WORDS: Mapping[str, str] = MappingProxyType(
    {
        "mount": "mount -t scoutfs",
        "umount": "umount",
        "unmount": "umount",
        "format": "scoutfs mkfs",
        "check": "scoutfs fsck",
        "repair": "scoutfs fsck",
        "list": "scoutfs ls",
        "copy": "scoutfs cp",
        "grow": "scoutfs resize-devices",
        "watch": "scoutfs quorum watch",
    }
)
"""Commands that users may mean by other words."""

_SIMILARITY = 0.75
"""Minimum ratio of difflib between an unknown command and a suggested one."""

_HELP = ("help", "-h", "--help")
_INFORMATION = (*_HELP, "version", "-V", "--version")

_EXAMPLES = """\
examples:
  scoutfs mkfs -Q 0,192.168.1.1,6000 -Q 1,192.168.1.2,6000 -Q 2,192.168.1.3,6000 /dev/meta /dev/data
  scoutfs status
  scoutfs quorum /dev/meta
  scoutfs quorum watch /mnt/scoutfs
  scoutfs print /dev/meta
  scoutfs ls -la -m /dev/meta /dev/data /archive
  scoutfs cp -r --errors lost.json -m /dev/meta /dev/data / /rescue
  scoutfs fsck /dev/meta /dev/data
  scoutfs change-quorum-config --offline -Q 0,192.168.1.9,6000 /dev/meta

Every command that takes devices accepts `-m META DATA` for a volume on two devices.
`scoutfs help COMMAND` describes a command.  Volumes are mounted with `mount -t scoutfs`, see mount.scoutfs(8).
"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command and return its exit status; an error is one line on stderr.

    argv: arguments without the name of the program, by default those of the process
    """
    arguments = list(sys.argv[1:] if argv is None else argv)
    if len(arguments) > 1 and arguments[0] == "help":
        arguments = ["help"] if arguments[1] in _INFORMATION else [*arguments[1:], "--help"]
    command = arguments[0] if arguments else ""
    if command not in COMMANDS and command not in _INFORMATION:
        print(_unknown(command) if command else _help(), file=sys.stderr)
        return 1
    if sys.stdout is None:
        print("scoutfs: standard output is closed", file=sys.stderr)
        return 1
    open_missing_streams()
    try:
        status = _print_information(command) if command in _INFORMATION else _guarded(command, arguments[1:])
        sys.stdout.flush()
    except OSError as error:
        output_lost("scoutfs" if command in _INFORMATION else f"scoutfs: {command}", error)
        return 1
    return status


def load(command: str) -> Callable[[list[str]], int]:
    """Import the module of one of `COMMANDS`; return the function that takes its arguments and returns its status."""
    name = command.replace("-", "_")
    if command.startswith("quota-"):
        return getattr(importlib.import_module("scoutfs.tools.mounted.quotas"), name)
    places = (f"scoutfs.{package}.{name}" for package in _PACKAGES)
    module = importlib.import_module(next(place for place in places if place in sys.modules or find_spec(place)))
    if not hasattr(module, "add_parser"):
        return module.main
    parser = CommandParser(prog="scoutfs")
    module.add_parser(parser.add_subparsers(dest="command", required=True, metavar=command))
    return lambda arguments: module.run(parser.parse_args([command, *arguments]))


def _print_information(option: str) -> int:
    print(_help() if option in _HELP else version())
    return 0


def _unknown(command: str) -> str:
    """Return the message for a command that does not exist."""
    import difflib

    word = command.lower().removesuffix(".scoutfs")
    similar = difflib.get_close_matches(word, {*COMMANDS, *_OTHER_WORDS, "help", "version"}, cutoff=_SIMILARITY)
    parts = [name for name in COMMANDS if word in name.split("-")]
    found = [word] if word in _OTHER_WORDS else [*parts, *similar]
    meant = dict.fromkeys(_OTHER_WORDS.get(name, f"scoutfs {name}") for name in found)
    hint = f", did you mean `{'` or `'.join(meant)}`?" if meant else ""
    return f"scoutfs: there is no command '{command}'{hint}\nTry `scoutfs --help' for a list of all commands."


def _guarded(command: str, arguments: list[str]) -> int:
    # Imported here, because it would delay --help and --version.
    from scoutfs.format.block import FormatError

    if command in _DEVICE_FORMS:
        arguments = expand_devices(arguments, _DEVICE_FORMS[command], ambiguous=command in _AMBIGUOUS)
    try:
        with _killed_by_interrupt(command):
            return load(command)(arguments)
    except (ScoutfsError, FormatError) as error:
        print(f"scoutfs: {command}: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130


@contextmanager
def _killed_by_interrupt(command: str) -> Iterator[None]:
    """Let Ctrl-C kill a command that may block in a mount: a signal with a handler does not end that wait."""
    with ExitStack() as stack:
        is_main = threading.current_thread() is threading.main_thread()
        if command in _USE_MOUNTS and is_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            stack.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.SIG_DFL))
        yield


def _help() -> str:
    width = max(map(len, COMMANDS)) + 2
    usage = "usage: scoutfs COMMAND [ARGUMENT...]\n       scoutfs help [COMMAND]\n       scoutfs version"
    groups = [
        "\n".join([f"{heading}:", *(f"  {name:{width}}{summary}" for name, summary in group.items())])
        for heading, group in GROUPS.items()
    ]
    return "\n\n".join([usage, *groups, _EXAMPLES]).rstrip()


if __name__ == "__main__":
    sys.exit(main())
