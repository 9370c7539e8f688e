"""A runner for the system utilities that set up simulated hosts, such as ip(8) and losetup(8)."""

import errno
import subprocess

from scoutfs.errors import ScoutfsError

_TIMEOUT = 30.0
_PACKAGES = frozendict({"ip": "iproute2"})


def run(*words: str) -> str:
    """Run a program and return its standard output.  Raises ScoutfsError if it is missing, fails or times out."""
    command = " ".join(words)
    try:
        done = subprocess.run(words, check=False, timeout=_TIMEOUT, capture_output=True, text=True)
    except FileNotFoundError as error:
        text = f"{words[0]} is missing: install {_PACKAGES.get(words[0], 'util-linux')}"
        raise ScoutfsError(text, errno.ENOENT) from error
    except subprocess.TimeoutExpired as error:
        raise ScoutfsError(f"{command}: no answer for {_TIMEOUT:.0f} s", errno.ETIMEDOUT) from error
    if done.returncode:
        raise ScoutfsError(f"{command}: {' '.join(done.stderr.split()) or 'failed'}", errno.EIO)
    return done.stdout
