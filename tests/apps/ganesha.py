"""NFS-Ganesha with FSAL_VFS: it exports a directory by NFSv4 to the tools of libnfs."""

import contextlib
import socket
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path

from tests.apps.application import Application, Failed, Site, WrongData, await_ready, run, started
from tests.apps.file_server import contents, exchange_files, make_share, share, stored_files

_CONFIG = """\
NFS_CORE_PARAM {{ Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; }}  # the others need rpcbind
NFSv4 {{ RecoveryRoot = "{local}"; }}
EXPORT {{
    Export_Id = 1; Path = "{share}"; Pseudo = /share; Access_Type = RW; Attr_Expiration_Time = 0;
    # By default a handle contains the minor number of the device, which differs between hosts.
    FSAL {{ Name = VFS; fsid_type = Major64; }}
}}
"""
_SIZE = 3000
"""Bytes of a file: libnfs 4.0 cannot write 4 KiB by NFSv4, to any filesystem."""
_TEXT = b"A handle outlasts its server."
_COMMIT, _GETFH, _LOOKUP, _PUTFH, _PUTROOTFH, _READ, _WRITE = 5, 10, 15, 22, 24, 25, 38


class Ganesha(Application):
    """Clients copy files, and keep using a file handle that the first server has given them."""

    packages = ("libnfs-utils", "nfs-ganesha", "nfs-ganesha-vfs")

    def prepare(self, site: Site) -> None:
        make_share(site)
        (share(site) / "kept").write_bytes(_TEXT)

    def work(self, site: Site) -> None:
        def put(source: Path, name: str) -> None:
            _read_by_handle(site)
            run("nfs-cp", source, _url(name))
            # nfs-cp succeeds even if its own COMMIT has failed
            _commit(name)

        with _server(site):
            exchange_files(site, put, lambda name, target: run("nfs-cp", _url(name), target), _SIZE)

    @contextlib.contextmanager
    def transaction(self, site: Site, token: str) -> Iterator[None]:
        """Be idle between an unstable WRITE and its COMMIT."""
        (share(site) / token).touch()
        (share(site) / token).chmod(0o666)
        run("sync", share(site))
        with _server(site):
            # without a state ID, at offset 0, unstable
            write = _words(_WRITE) + bytes(16 + 8 + 4) + _opaque(contents(token, _SIZE))
            verifier = _compound(*_lookups(token.encode()), write)[-8:]
            yield
            if _commit(token) != verifier:
                raise Failed("the write verifier has changed")

    def check(self, site: Site) -> Iterable[str]:
        return stored_files(site, _SIZE)


@contextlib.contextmanager
def _server(site: Site) -> Iterator[None]:
    config, log = site.local / "ganesha.conf", site.local / "ganesha.log"
    config.write_text(_CONFIG.format(local=site.local, share=share(site)))
    log.write_text("")
    with started("ganesha.nfsd", "-F", "-f", config, "-L", log, "-p", site.local / "pid") as server:
        await_ready(server, lambda: all(text in log.read_text() for text in ("INITIALIZED", "NOT IN GRACE")))
        yield


def _commit(name: str) -> bytes:
    """Make a file in the share durable, and return the write verifier."""
    return _compound(*_lookups(name.encode()), _words(_COMMIT) + bytes(8 + 4))[-8:]


def _url(name: str) -> str:
    return f"nfs://127.0.0.1/share/{name}?version=4"


def _read_by_handle(site: Site) -> None:
    """Read a file by its first handle, as a mounted client does after a failover; libnfs would look it up again."""
    kept = site.common / "handle"
    if not kept.exists():
        results = _compound(*_lookups(b"kept"), _words(_GETFH))
        (site.local / "handle").write_bytes(results[4 * 8 :])
        (site.local / "handle").rename(kept)
    # without a state ID, from offset 0
    results = _compound(_words(_PUTFH) + kept.read_bytes(), _words(_READ) + bytes(16 + 8) + _words(100))
    if not results.endswith(_opaque(_TEXT)):
        raise WrongData(f"the handle names another file: {results!r}")


def _lookups(name: bytes) -> list[bytes]:
    """Return the operations that make a file in the share the current one."""
    return [_words(_PUTROOTFH), *(_words(_LOOKUP) + _opaque(each) for each in (b"share", name))]


def _compound(*operations: bytes) -> bytes:
    """Run operations of NFSv4.0 (RFC 7530) as root, and return their results."""
    credentials = _words(1) + _opaque(bytes(20))
    call = _words(1, 0, 2, 100003, 4, 1) + credentials + _words(0, 0, 0, 0, len(operations)) + b"".join(operations)
    with socket.create_connection(("127.0.0.1", 2049)) as connection, connection.makefile("rb") as replies:
        connection.sendall(_words(1 << 31 | len(call)) + call)
        reply = replies.read(int.from_bytes(replies.read(4)) & ~(1 << 31))
    if reply[:28] != _words(1, 1, 0, 0, 0, 0, 0):
        raise Failed(f"NFS status {int.from_bytes(reply[24:28])}: {reply.hex()}")
    return reply[36:]


def _words(*numbers: int) -> bytes:
    return struct.pack(f">{len(numbers)}I", *numbers)


def _opaque(data: bytes) -> bytes:
    return _words(len(data)) + data + bytes(-len(data) % 4)
