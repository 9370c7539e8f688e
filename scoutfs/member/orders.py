"""Orders of commands to a mount of this host that change its keys, its role or the members, over its control socket.

`scoutfs.mount.control.listener` has the protocol.  A mount stops waiting when the command has gone.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import QUORUM_MAX_SLOTS
from scoutfs.format.quorum import QuorumConfig, SlotAddress
from scoutfs.host.lines import decode_pair, encode, entries_of
from scoutfs.host.sockets import connected_socket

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
        return encode("order", [self.verb, self.slot, self.config.version, slots, self.force, self.timeout, self.path])

    @classmethod
    def parse(cls, payload: Any) -> Order:
        """Decode the payload of a line.  Raises ScoutfsError (EPROTO)."""
        try:
            verb, slot, version, slots, force, timeout, path = payload
            if slot not in (None, *range(QUORUM_MAX_SLOTS)) or not timeout > 0:
                raise ValueError(f"slot {slot}, timeout {timeout}")
            addresses = {int(nr): SlotAddress(str(address), int(port)) for nr, address, port in slots}
            return cls(Verb(verb), slot, QuorumConfig(int(version), addresses), bool(force), float(timeout), str(path))
        except (ValueError, TypeError, OverflowError) as error:
            raise ScoutfsError(f"invalid order: {error}", errno.EPROTO) from error


Obey = Callable[[Order, Callable[[str], Awaitable[None]]], Awaitable[None]]
"""Function that carries out an order, and passes the reasons for waiting to its second argument."""


def send_order(control: Path, order: Order, say: Callable[[str], None]) -> None:
    """Send an order to the mount with a control directory, and wait for its end.  Blocks; raises ScoutfsError.

    say: gets each new reason for waiting
    """
    said = ""
    try:
        path = (control / "control").read_text().strip()
        with connected_socket(Path(path or "none"), order.timeout + _MARGIN) as sock:
            sock.sendall(order.build())
            for kind, payload in entries_of(sock):
                if kind == "refused":
                    number, text = decode_pair(payload, int, str)
                    raise ScoutfsError(text, number)
                if kind == "done":
                    return
                if payload != said:
                    say(said := str(payload))
        text, number = "the node is leaving or has shut down: see 'scoutfs member list'", errno.ECONNRESET
    except FileNotFoundError:
        text, number = "the mount has no control socket: see its log", errno.EOPNOTSUPP
    except PermissionError:
        text, number = "only root and the owner of the mount may change it", errno.EACCES
    except OSError as error:
        text, number = f"the node is not responding: {error.strerror or error}", error.errno or errno.ETIMEDOUT
    raise ScoutfsError(f"{control.parent}: {text}", number)
