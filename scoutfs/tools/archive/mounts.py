"""Common parts of `scoutfs archive` and `scoutfs quota`: their actions, and the way from a path to its volume."""

from __future__ import annotations

import argparse
import errno
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

from scoutfs.api import MountedVolume
from scoutfs.archive.volume import ArchivedVolume, no_archive, read_fsid, read_policy
from scoutfs.errors import ScoutfsError, UsageError
from scoutfs.host.mount_table import mount_of, mount_table
from scoutfs.tools.arguments import CommandParser

_STATUS = "exit status: 0 on success, 1 if anything fails or status finds a problem, 64 for a usage error"


class Actions:
    """Command whose first word is an action."""

    def __init__(self, program: str, description: str) -> None:
        self._parser = CommandParser(
            program, None, description, f"{_STATUS}\n\nexamples:", formatter_class=argparse.RawDescriptionHelpFormatter
        )
        self._actions = self._parser.add_subparsers(metavar="ACTION", required=True)

    def add(
        self,
        name: str,
        text: str,
        example: str,
        run: Callable[[argparse.Namespace], int],
        more: str = "",
        *,
        has_mount: bool = True,
    ) -> argparse.ArgumentParser:
        """Add an action with its line of help, and return its parser."""
        example = f"\n  {self._parser.prog} {name} {example}".rstrip()
        self._parser.epilog = f"{self._parser.epilog}{example}"
        parser = self._actions.add_parser(name, help=text, formatter_class=argparse.RawDescriptionHelpFormatter)
        parser.description = f"{text[0].upper()}{text[1:]}.\n\n{more}"
        parser.epilog = f"{_STATUS}\n\nexamples:{example}"
        parser.set_defaults(run=run, action=name)
        if has_mount:
            parser.add_argument("mount", metavar="DIR", help="mount point of the volume")
        return parser

    def run(self, argv: Sequence[str] | None) -> int:
        """Run an action and return its exit status.  Raises ScoutfsError."""
        words = list(sys.argv[1:] if argv is None else argv)
        # only a parser without actions finds operands on both sides of an option
        parser = self._actions.choices.get(words[0]) if words and "--" not in words else None
        args = parser.parse_intermixed_args(words[1:]) if parser else self._parser.parse_args(words)
        try:
            return args.run(args)
        except UsageError as error:
            (parser or self._parser).error(str(error))
        except BrokenPipeError:
            raise
        except OSError as error:
            raise ScoutfsError(f"{error.filename or args.action}: {error.strerror}", error.errno or 0) from error


def as_root() -> None:
    """Raise ScoutfsError for any other user."""
    if os.geteuid():
        raise ScoutfsError("this needs root: run it with sudo", errno.EPERM)


def mount_point(path: str) -> str:
    """Return the root directory of the volume that has a path, which need not exist.  Raises ScoutfsError."""
    mount = mount_of(os.path.realpath(path), mount_table())
    if mount is None or not mount.is_scoutfs:
        raise ScoutfsError(f"{path} is not on a volume that mount.scoutfs has mounted", errno.ENOTTY)
    if mount.root != "/":
        raise ScoutfsError(f"{path} is on a bind mount: give its path below the mount of the whole volume")
    return mount.target


def split_at_mount(path: str) -> tuple[str, tuple[bytes, ...]]:
    """Return the `mount_point` of a path and the names below it; symbolic links on the volume are not followed."""
    whole = Path(os.path.abspath(path))
    for start in [*reversed(whole.parents), whole]:
        with suppress(ScoutfsError):
            root = mount_point(str(start))
            return root, tuple(map(os.fsencode, (start.resolve() / whole.relative_to(start)).relative_to(root).parts))
    return mount_point(path), ()


def opened(path: str, *, needs_archive: bool = True) -> ArchivedVolume:
    """Return the volume that has a path.  Raises ScoutfsError and OSError."""

    def on_wait() -> None:
        if sys.stderr.isatty():
            print("scoutfs: archive: waiting for other work on the archive; see scoutfs locks DIR", file=sys.stderr)

    as_root()
    if os.statvfs(root := mount_point(path)).f_flag & os.ST_RDONLY:
        raise ScoutfsError(f"{root} is mounted read-only: use a host that can write", errno.EROFS)
    with MountedVolume(root) as volume:
        if needs_archive and read_policy(volume, read_fsid(root)) is None:
            raise no_archive(root)
        volume.quota_rules()  # fails for format version 1, which has no indexes of attributes either
        volume.commit()
    return ArchivedVolume(root, on_wait=cache(on_wait))
