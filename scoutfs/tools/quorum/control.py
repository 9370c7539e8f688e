"""Reading of a node's control directory: `.scoutfs` in user space, or sysfs for the kernel module (spec 02 §9.1)."""

import contextlib
import errno
import os
import shlex
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.daemon import address_file
from scoutfs.host.paths import KERNEL_DIRECTORY, absolute, file_type, mount_name, walked_once
from scoutfs.quorum.status_parser import parse_status
from scoutfs.tools.quorum.live import FenceRequest, LiveNode

NAME = ".scoutfs"
_FILE_MAX = 65536
_NOT_A_MEMBER = -1


class ControlError(ScoutfsError):
    """Raised if a control directory is missing, unresponsive or invalid."""


def control_directory(directory: Path) -> Path:
    """Return the control directory of the mount at `directory`, which may itself be a control directory.

    Raises ControlError.
    """
    try:
        for candidate in (directory / NAME, directory):
            if file_type(candidate / "rid") == stat.S_IFREG:
                return candidate
    except OSError as error:
        raise _failed(directory, error) from error
    with contextlib.suppress(OSError, KeyError):
        device = directory.stat().st_dev
        return kernel_controls(KERNEL_DIRECTORY)[f"{os.major(device)}:{os.minor(device)}"]
    raise ControlError(f"{directory}: no ScoutFS volume is mounted here", errno.ENOENT)


def kernel_controls(directory: Path) -> dict[str, Path]:
    """Return the kernel module's control directories in `directory`, keyed by their data device's "MAJOR:MINOR"."""
    found = {}
    with contextlib.suppress(OSError):
        for control in directory.iterdir():
            with contextlib.suppress(OSError):
                if not control.is_symlink():  # Links come from `scoutfs run`, and may lead to a hung mount.
                    found[optional_text(control / "data_device_maj_min").strip()] = control
    return found


def control_above(directory: Path) -> Path:
    """Return the control directory of the mount that contains `directory`.  Raises ControlError."""
    above = Path(absolute(str(directory))).resolve()
    try:
        point = next(path for path in (above, *above.parents) if file_type(path) and path.is_mount())
        has_control = file_type(point / NAME) == stat.S_IFDIR
    except OSError as error:
        raise _failed(directory, error) from error
    return control_directory(point if has_control else directory)


@contextlib.contextmanager
def reading(control: Path) -> Iterator[Path]:
    """Open a control directory, and yield a path through which its files can be read without resolving it again.

    May block.  Errors from reading or parsing its files are converted to ControlError.
    """
    try:
        with walked_once(control) as opened:
            yield opened
    except OSError as error:
        raise _failed(control, error) from error
    except ValueError as error:
        raise ControlError(f"{control}: {error}", errno.EPROTO) from error


def read_mount(control: Path, shown_as: str) -> LiveNode:
    """Read the state that a node publishes, labeled `shown_as` in the output.  Raises ControlError.  May block."""
    with reading(control) as opened:
        status = optional_text(opened / "quorum" / "status")
        return LiveNode(
            path=shown_as,
            fsid=_hexadecimal(opened / "fsid"),
            rid=_hexadecimal(opened / "rid"),
            slot=_slot(opened, status),
            status=parse_status(status, 0.0) if status else None,
            is_leader=optional_text(opened / "quorum" / "is_leader").strip() == "1",
            fences=tuple(_fences(opened / "fence")),
            notes=tuple(_notes(opened)),
        )


def optional_text(path: Path) -> str:
    """Return the contents of a text file, or "" if it does not exist."""
    try:
        return _read(path)
    except FileNotFoundError:
        return ""


def read_counters(control: Path) -> dict[str, int]:
    """Return a node's statistics counters by name.  Raises ControlError.  May block."""
    with reading(control) as opened:
        return {name: int(_read(opened / "counters" / name)) for name in os.listdir(opened / "counters")}


def mounts_of(fsid: int, directories: Iterable[Path]) -> list[Path]:
    """Return the control directories (or links to them) of the nodes on this host that may belong to volume `fsid`.

    The match is inexact because their names contain only part of the fsid.  Links are not followed, because accessing a
    hung mount would block.
    """
    prefix = mount_name(fsid, 0).rpartition(".")[0]
    found: dict[str, Path] = {}
    for directory in directories:
        try:
            entries = list(os.scandir(directory))
        except OSError:
            # Nothing has been mounted on this host yet, or the kernel module is not loaded.
            continue
        for entry in entries:
            if entry.name.startswith(f"{prefix}.") and (entry.is_symlink() or entry.is_dir(follow_symlinks=False)):
                # Under `scoutfs run`, the same node appears in both directories.
                found.setdefault(entry.name, Path(entry.path))
    return sorted(found.values())


def control_path(control: Path) -> str:
    """Return the absolute path of a control directory, without accessing the mount.  `control` may be a symlink."""
    try:
        return str(control.readlink())
    except OSError:
        return os.path.abspath(control)


def mount_point(control: Path) -> str:
    """Return the mount point of a control directory or a link to one, for display."""
    path = Path(control_path(control))
    return str(path.parent if path.name == NAME else path)


def _fences(directory: Path) -> Iterator[FenceRequest]:
    """Yield the fence requests; skip a request that disappears while it is read."""
    try:
        names = sorted(os.listdir(directory))
    except FileNotFoundError:
        return
    for name in names:
        request = directory / name
        try:
            yield FenceRequest(
                rid=_hexadecimal(request / "rid"),
                address=_read(address_file(request)).strip(),
                reason=_read(request / "reason").strip(),
                elapsed=int(_read(request / "elapsed_secs")),
                fenced=_read(request / "fenced").strip() != "0",
                error=_read(request / "error").strip() != "0",
                replay_error=optional_text(request / "intent_log").strip(),
            )
        except FileNotFoundError:
            continue


def _notes(control: Path) -> Iterator[str]:
    """Yield the messages about a node's connection and blocked operations.  The kernel module publishes none."""
    for name in ("connection", "waiting"):
        text = "; ".join(optional_text(control / name).split("\n")).removesuffix("; ")
        if text:
            yield text


def _slot(control: Path, status: str) -> int:
    """Return a node's quorum slot, or -1.  Fall back on `status`, since mount options vanish early in an unmount."""
    text = optional_text(control / "mount_options" / "quorum_slot_nr")
    if text:
        return int(text)
    return parse_status(status, 0.0).slot if status else _NOT_A_MEMBER


def _hexadecimal(path: Path) -> int:
    return int(_read(path), 16)


def _read(path: Path) -> str:
    with path.open("rb") as file:
        return file.read(_FILE_MAX).decode("ascii", "replace")


def _failed(path: Path, error: OSError) -> ControlError:
    text = error.strerror or str(error)
    if error.errno in (errno.ENOTCONN, errno.ECONNABORTED):
        todo = f"mount again, or run umount -l {shlex.quote(mount_point(path))}"
        text = f"the mount process was killed or has crashed, and programs get ENOTCONN: {todo}"
    elif isinstance(error, FileNotFoundError):
        text = "the mount no longer exists"
    return ControlError(f"{path}: {text}", error.errno or errno.EIO)
