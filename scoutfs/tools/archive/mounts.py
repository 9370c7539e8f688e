"""Code shared by `scoutfs archive` and `scoutfs quota`: dispatching actions, and finding the volume of a path."""

import argparse
import errno
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

from scoutfs.api import MountedVolume
from scoutfs.archive.files.orders import LEAVING, ArchiveOrder
from scoutfs.archive.files.volume import ArchivedVolume, no_archive, policy_in, read_fsid, root_xattrs
from scoutfs.errors import ScoutfsError, UsageError
from scoutfs.host.mount_table import mount_of, mount_table
from scoutfs.tools.parser import CommandParser, Omitted

_STATUS = "exit status: 0 on success, 1 if anything fails or status finds a problem, 64 for a usage error"


class Actions:
    """Parser and dispatcher of a command whose first word selects an action, such as `scoutfs archive status`."""

    def __init__(self, program: str, description: str) -> None:
        self._parser = CommandParser(program, description=description, epilog=f"{_STATUS}\n\nexamples:")
        self._actions = self._parser.add_subparsers(dest="action", metavar="ACTION", required=True)

    def add(
        self,
        name: str,
        text: str,
        example: str,
        run: Callable[[argparse.Namespace], int],
        more: str = "",
        *,
        has_mount: bool = True,
    ) -> CommandParser:
        """Add an action, and return its parser.

        text: one line of help
        example: arguments for the example in the help
        run: function that takes the parsed arguments and returns the exit status
        more: further paragraphs of help
        has_mount: True if the action requires a mount point, which is stored in `args.mount`
        """
        example = f"\n  {self._parser.prog} {name} {example}".rstrip()
        self._parser.epilog = f"{self._parser.epilog}{example}"
        parser = self._actions.add_parser(name, help=text)
        parser.description = f"{text[0].upper()}{text[1:]}.\n\n{more}"
        parser.epilog = f"{_STATUS}\n\nexamples:{example}"
        parser.set_defaults(run=run)
        if has_mount:
            parser.add_mount("mount", "DIR", "mount point of the volume", omitted=Omitted.ERROR)
        return parser

    def run(self, argv: Sequence[str] | None) -> int:
        """Parse `argv`, run the selected action and return its exit status.  Raises ScoutfsError."""
        args = self._parser.parse(argv)
        try:
            return args.run(args)
        except UsageError as error:
            self._actions.choices[args.action].error(str(error))
        except BrokenPipeError:
            raise
        except OSError as error:
            name = os.fsdecode(error.filename) if isinstance(error.filename, bytes) else error.filename
            raise ScoutfsError(f"{name or args.action}: {error.strerror}", error.errno or 0) from error


def as_root() -> None:
    """Raise ScoutfsError unless the effective user is root."""
    if os.geteuid():
        raise ScoutfsError("this needs root: run it with sudo", errno.EPERM)


def mount_point(path: str) -> str:
    """Return the root directory of the volume that contains `path`, which need not exist.  Raises ScoutfsError."""
    mount = mount_of(os.path.realpath(path), mount_table())
    if mount is None or not mount.is_scoutfs:
        raise ScoutfsError(f"{path} is not on a volume that mount.scoutfs has mounted", errno.ENOTTY)
    if mount.root != "/":
        raise ScoutfsError(f"{path} is on a bind mount: give its path below the mount of the whole volume")
    return mount.target


def split_at_mount(path: str) -> tuple[str, tuple[bytes, ...]]:
    """Split a path into its mount point and the components below it.  Symbolic links on the volume are not followed."""
    whole = Path(os.path.abspath(path))
    for start in [*reversed(whole.parents), whole]:
        with suppress(ScoutfsError):
            root = mount_point(str(start))
            resolved = start.resolve() / whole.relative_to(start)
            return root, tuple(map(os.fsencode, resolved.relative_to(root).parts))
    return mount_point(path), ()


def opened(path: str, *, needs_archive: bool = True, even_if_leaving: bool = False) -> ArchivedVolume:
    """Commit the node's pending changes, and open the volume that contains `path`.

    Raises ScoutfsError if the caller is not root, the mount is read-only, or `needs_archive` is set and the volume has
    no archive.  May also raise OSError.

    even_if_leaving: accept a volume whose archive is detached, but not cleaned up yet
    """

    def on_wait() -> None:
        if sys.stderr.isatty():
            print("scoutfs: archive: waiting for other work on the archive; see scoutfs locks -a DIR", file=sys.stderr)

    as_root()
    root = mount_point(path)
    if os.statvfs(root).f_flag & os.ST_RDONLY:
        raise ScoutfsError(f"{root} is mounted read-only: use a host that can write", errno.EROFS)
    with MountedVolume(root) as volume:
        xattrs, fsid = root_xattrs(volume), read_fsid(root)
        is_leaving = even_if_leaving and ArchiveOrder.find(xattrs, LEAVING, fsid)
        if needs_archive and not is_leaving and policy_in(xattrs, fsid) is None:
            raise no_archive(root)
        volume.quota_rules()  # Rejects format version 1, which has neither quotas nor attribute indexes.
        volume.commit()
    return ArchivedVolume(root, on_wait=cache(on_wait))
