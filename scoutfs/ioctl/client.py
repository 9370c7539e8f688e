"""Client for the request socket of a mount, whose path is an attribute of every file (spec 06 §11.3)."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple, Self

from scoutfs.errors import ScoutfsError
from scoutfs.host.mount_table import mount_of, mount_table
from scoutfs.host.sockets import connected_socket
from scoutfs.host.waiting import await_readable
from scoutfs.ioctl.framing import BadMessage, Decoder, build

SOCKET_ATTRIBUTE = "scoutfs.ctl.socket"
"""Extended attribute of every file and directory of a mount: the path of its socket.  Not listed by listxattr(2)."""

CONNECT_TIMEOUT = 10.0
"""Seconds until connecting to a mount times out."""

REPORT_TIMEOUT = 3.0
"""Seconds without a response after which the reason for the delay is reported."""

_RECEIVE_SIZE = 1 << 18
_SOCKET_SUFFIX = ".ioctl"
"""Suffix of the socket; the link to the control directory has the same path without it."""


class NotMounted(ScoutfsError):
    """The path is not on a mount that accepts requests (ENOTTY)."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.ENOTTY)


def _print_error(text: str) -> None:
    print(text, file=sys.stderr)


class MountedVolume:
    """Connection to a mount.  Closing it cancels pending requests.

    control: control directory of the mount; if a response is delayed, the reason found there is reported once
    say: function that reports a line of text to the user
    """

    def __init__(
        self,
        sock: socket.socket,
        control: Path | None = None,
        say: Callable[[str], None] = _print_error,
    ) -> None:
        self._socket, self._decoder, self._last_id = sock, Decoder(), 0
        self._control, self._say = control, say

    @classmethod
    def at(cls, path: str | os.PathLike[str]) -> Self:
        """Connect to the mount of a path.  Raises NotMounted, or ScoutfsError if the path does not exist."""
        with explained(os.fspath(path)):
            socket_path = socket_of(path)
        try:
            sock = connected_socket(Path(socket_path), CONNECT_TIMEOUT)
        except OSError as error:
            text = f"{path}: cannot connect to its mount at {socket_path}: {error.strerror or error}"
            raise ScoutfsError(text, error.errno or errno.EIO) from error
        sock.settimeout(None)
        return cls(sock, Path(socket_path.removesuffix(_SOCKET_SUFFIX)))

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def ask(self, request: str, /, payload: bytes = b"", **arguments: Any) -> dict[str, Any]:
        """Send a request; return the fields of the last response.  Has no timeout.  Raises ScoutfsError."""
        *_, last = self.answers(request, payload, **arguments)
        return last

    def answers(self, request: str, /, payload: bytes = b"", **arguments: Any) -> Iterator[dict[str, Any]]:
        """Send a request; yield the fields of each response, several for a listing.  Raises ScoutfsError."""
        self._last_id += 1
        message = build({"id": self._last_id, "op": request, **arguments}, payload)
        try:
            self._socket.sendall(message)
        except OSError as error:
            raise _lost(error) from error
        while True:
            fields = self._receive()
            if fields.get("id") != self._last_id:
                # response to an earlier listing whose iteration was ended early
                continue
            number = fields.get("errno")
            if number:
                raise ScoutfsError(str(fields.get("text") or os.strerror(number)), number)
            yield fields
            if not fields.get("more"):
                return

    def _receive(self) -> dict[str, Any]:
        while (message := self._decoder.next_message()) is None:
            try:
                while self._control and not await_readable(self._socket.fileno(), REPORT_TIMEOUT):
                    self._report_delay(self._control)
                await_readable(self._socket.fileno())
                data = self._socket.recv(_RECEIVE_SIZE)
            except OSError as error:
                raise _lost(error) from error
            if not data:
                raise ScoutfsError("the mount closed the connection: it was unmounted", errno.ENOTCONN)
            self._decoder.feed(data)
        fields = message.fields
        if not isinstance(fields.get("errno"), int):
            raise BadMessage("the response of the mount has no errno")
        return fields

    def _report_delay(self, control: Path) -> None:
        try:
            reason = (control / "waiting").read_text().strip()
        except OSError:
            # the control directory vanishes during an unmount
            reason = ""
        if reason:
            self._say(f"scoutfs: {reason}")
            self._control = None


class MountedFile(NamedTuple):
    """Open connection to the mount of a file, with the file's inode number and size in bytes."""

    volume: MountedVolume
    ino: int
    size: int


def socket_of(path: str | os.PathLike[str]) -> str:
    """Return the path of the socket of a path's mount.  Raises as `MountedVolume.at`."""
    try:
        return os.fsdecode(os.getxattr(path, SOCKET_ATTRIBUTE))
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.EOPNOTSUPP):
            raise NotMounted(f"{os.fspath(path)}: {_without_socket(os.fspath(path))}") from error
        raise ScoutfsError(f"{os.fspath(path)}: {error.strerror}", error.errno or errno.EIO) from error


def _without_socket(path: str) -> str:
    """Return the reason why no mount takes requests for a path."""
    try:
        mount = mount_of(os.path.realpath(path), mount_table())
    except OSError:
        mount = None
    if mount is not None and mount.type == "scoutfs":
        return "the kernel module takes this request only for regular files and directories"
    if mount is None or not mount.is_scoutfs:
        return "no ScoutFS volume is mounted here"
    return "the volume is mounted read-only, or its mount could not create a socket in the run directory: see its log"


@contextlib.contextmanager
def explained(path: str) -> Iterator[None]:
    """Report on standard error why a system call on a path is blocked: a mount without a server blocks lookups."""

    def explain() -> None:
        with contextlib.suppress(OSError):
            mount = mount_of(os.path.abspath(path), mount_table())
            text = Path(mount.target, ".scoutfs/waiting").read_text() if mount is not None and mount.is_scoutfs else ""
            if text:
                _print_error(f"scoutfs: {text.strip()}")

    timer = threading.Timer(REPORT_TIMEOUT, explain)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _lost(error: OSError) -> ScoutfsError:
    return ScoutfsError(f"the connection to the mount was lost: {error.strerror or error}", error.errno or errno.EIO)
