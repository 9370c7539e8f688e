"""Messages to systemd or another service manager."""

import contextlib
import os
import socket

_NOTIFY_TIMEOUT = 1.0


def notify_service_manager(state: str) -> None:
    """Send `state` to the service manager at $NOTIFY_SOCKET, as sd_notify(3) does.  Do nothing if it is unset."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
        sock.settimeout(_NOTIFY_TIMEOUT)
        sock.connect("\0" + address[1:] if address.startswith("@") else address)
        sock.send(state.encode())
