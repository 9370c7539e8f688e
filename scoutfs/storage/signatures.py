"""Signatures of other filesystems and of partition tables, as blkid detects them."""

import errno
import os
import shutil
import subprocess

from scoutfs.errors import ScoutfsError
from scoutfs.storage.device import Device

TIMEOUT = 60
"""Timeout of blkid in seconds."""
_NOTHING_FOUND = 2
_AMBIVALENT = 8


def probe(device: Device, offset: int = 0) -> dict[str, str]:
    """Return the tags that blkid reports for the device: TYPE is a filesystem, PTTYPE a partition table.

    ScoutFS itself is never reported, because not every version of blkid detects it.  Raises ScoutfsError: with EPERM if
    there are several signatures, and with another errno if blkid fails.

    offset: byte offset at which to probe, relative to the whole device or file
    """
    path = find_program("blkid")
    if path is None:
        text = "cannot check for existing contents: blkid (util-linux) is not installed"
        raise ScoutfsError(f"{device.path}: {text}", errno.ENOENT)
    command = [path, "-p", "-o", "export", *(["-O", str(offset)] if offset else []), os.path.abspath(device.path)]
    try:
        device.drop_cache()
        done = subprocess.run(command, capture_output=True, timeout=TIMEOUT, stdin=subprocess.DEVNULL)
    except subprocess.TimeoutExpired as error:
        raise ScoutfsError(f"{device.path}: blkid did not finish within {TIMEOUT} s", errno.ETIMEDOUT) from error
    except OSError as error:
        raise ScoutfsError(f"{device.path}: {path}: {error.strerror}", error.errno or errno.EIO) from error
    if done.returncode == _NOTHING_FOUND:
        return {}
    if done.returncode == _AMBIVALENT:
        text = "appears to contain several superblocks or partition tables"
        raise ScoutfsError(f"{device.path}: {text}", errno.EPERM)
    if done.returncode:
        text = done.stderr.decode(errors="replace").strip() or f"exit status {done.returncode}"
        raise ScoutfsError(f"{device.path}: blkid failed: {' '.join(text.split())}", errno.EIO)
    lines = [line.partition("=") for line in done.stdout.decode(errors="replace").splitlines()]
    found = {name: value for name, equals, value in lines if equals}
    return {} if found.get("TYPE", "").startswith("scoutfs_") else found


def find_program(program: str) -> str | None:
    """Look up a program in PATH and the sbin directories; return its path, or None if it is not installed."""
    return shutil.which(program, path=os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin", "/sbin"]))
