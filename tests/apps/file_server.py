"""The load of file servers: clients store files, and read those that the clients of other hosts have stored."""

import random
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.apps.application import Site, WrongData


def make_share(site: Site) -> None:
    """Make the directory that the servers export."""
    share(site).mkdir()
    share(site).chmod(0o777)


def share(site: Site) -> Path:
    """Return the directory that the servers export."""
    return site.shared / "share"


def exchange_files(
    site: Site, put: Callable[[Path, str], object], get: Callable[[str, Path], object], size: int
) -> None:
    """Store a file for each token, and read the latest file of each host, until a client fails.

    put: copies a local file to a name in the share, durably
    get: copies a name in the share to a new local file
    size: bytes of each file
    """
    copy = site.local / "copy"

    def store(token: str) -> None:
        for latest in site.common.glob("latest-*"):
            copy.unlink(missing_ok=True)
            get(name := latest.read_text(), copy)
            if copy.read_bytes() != contents(name, size):
                raise WrongData(f"the server has returned wrong contents of {name}")
        copy.write_bytes(contents(token, size))
        put(copy, token)
        copy.write_text(token)
        copy.rename(site.common / f"latest-{site.host}")

    site.repeat(store, pause=0.5)


def stored_files(site: Site, size: int) -> Iterator[str]:
    """Yield the tokens whose files are complete."""
    return (path.name for path in share(site).iterdir() if path.read_bytes() == contents(path.name, size))


def contents(token: str, size: int) -> bytes:
    """Return the contents of the file of a token."""
    return random.Random(token).randbytes(size)
