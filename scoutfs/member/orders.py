"""Orders of commands to a mount of this host that change its keys, its role or the members, over a Unix socket.

Messages are lines of JSON.  The command sends one `Order`.  The mount sends `{"say": text}` while it waits, then
`{"done": true}` or `{"errno": number, "refused": text}`.  It stops waiting when the command has gone.
"""

from __future__ import annotations

import errno
import json
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import QUORUM_MAX_SLOTS
from scoutfs.format.quorum import QuorumConfig, SlotAddress
from scoutfs.host.sockets import connected_socket

SOCKET_SUFFIX = ".orders"
"""Suffix of the socket, in place of that of the path in `.scoutfs/control`."""

TIMEOUT_DEFAULT = 90.0
"""Seconds that a mount waits for a change to become possible: enough to notice and fence a lost host."""

_MARGIN = 10.0


class Verb(StrEnum):
    """Kind of an order."""

    SLOTS = "slots"
    LEAD = "lead"
    TAKE_OVER = "take-over"
    BE = "be"
    AUTO = "auto"
    KEYS = "keys"


@dataclass(frozen=True, slots=True)
class Order:
    """Order to a mount.

    slot: for LEAD the next leader; for BE the slot of the mount, None for none
    config, force: for SLOTS, see `MembersRequest`
    timeout: seconds
    path: for KEYS, the key file
    """

    verb: Verb
    slot: int | None = None
    config: QuorumConfig = field(default_factory=lambda: QuorumConfig(0, {}))
    force: bool = False
    timeout: float = TIMEOUT_DEFAULT
    path: str = ""

    def build(self) -> bytes:
        """Encode the order to a line."""
        slots = [[nr, address.address, address.port] for nr, address in self.config.slots.items()]
        return line([self.verb, self.slot, self.config.version, slots, self.force, self.timeout, self.path])

    @classmethod
    def parse(cls, data: bytes) -> Order:
        """Decode a line.  Raises ScoutfsError (EPROTO)."""
        try:
            verb, slot, version, slots, force, timeout, path = json.loads(data)
            if slot not in (None, *range(QUORUM_MAX_SLOTS)) or not timeout > 0:
                raise ValueError(f"slot {slot}, timeout {timeout}")
            addresses = {int(nr): SlotAddress(str(address), int(port)) for nr, address, port in slots}
            return cls(Verb(verb), slot, QuorumConfig(int(version), addresses), bool(force), float(timeout), str(path))
        except (ValueError, TypeError, OverflowError, RecursionError) as error:
            raise ScoutfsError(f"invalid order: {error}", errno.EPROTO) from error


def line(message: object) -> bytes:
    """Encode a message."""
    return json.dumps(message).encode() + b"\n"


def send_order(control: Path, order: Order, say: Callable[[str], None]) -> None:
    """Send an order to the mount with a control directory, and wait for its end.  Blocks; raises ScoutfsError.

    say: gets each new reason for waiting
    """
    said = ""
    try:
        path = (control / "control").read_text().strip()
        with connected_socket(Path(path or "none").with_suffix(SOCKET_SUFFIX), order.timeout + _MARGIN) as sock:
            sock.sendall(order.build())
            for message in map(json.loads, sock.makefile("rb")):
                if "refused" in message:
                    raise ScoutfsError(message["refused"], message["errno"])
                if "done" in message:
                    return
                if message["say"] != said:
                    say(said := message["say"])
        text, number = "the mount is leaving, or has ended: see 'scoutfs member list'", errno.ECONNRESET
    except FileNotFoundError:
        text, number = "the mount takes no orders: mount it again with the present version", errno.EOPNOTSUPP
    except PermissionError:
        text, number = "only root and the owner of the mount may change it", errno.EACCES
    except OSError as error:
        text, number = f"the mount does not answer: {error.strerror or error}", error.errno or errno.ETIMEDOUT
    raise ScoutfsError(f"{control.parent}: {text}", number)
