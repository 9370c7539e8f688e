"""Orders, with which a command-line tool asks a local node to change its options, its role or the quorum slots.

They are sent over the node's control socket, whose protocol is in `scoutfs.mount.control.listener`.
"""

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
"""Seconds that a node waits for a change to become possible.  This is long enough to detect and fence a lost host."""

_MARGIN = 10.0
"""Extra seconds that the sender waits after an order's timeout, so that the node's own error message can arrive."""


class Verb(StrEnum):
    """The action that an order requests."""

    SLOTS = "slots"
    """Change the volume's quorum slots."""
    LEAD = "lead"
    """Hand leadership over to the member in a given slot."""
    TAKE_OVER = "take-over"
    """Become the leader without a majority."""
    BE = "be"
    """Become the member for a given slot, or give up the slot and become a client."""
    AUTO = "auto"
    """Take the slot whose address belongs to this host, as with `quorum_slot_nr=auto`."""
    KEYS = "keys"
    """Switch to the shared keys in a file."""
    ROTATE_KEY = "rotate-key"
    """Replace the key on the volume."""
    DISCARD_LOG = "discard-log"
    """Let this node's server give up an intent log that it cannot replay."""
    RECALL = "recall"
    """Let calls wait for offline data."""
    NO_RECALL = "norecall"
    """Fail the calls that need offline data."""


@dataclass(frozen=True, slots=True)
class Order:
    """An order for a node to carry out.

    slot: for LEAD, the slot of the next leader; for BE, the node's new slot, or None to become a client
    config, force: for SLOTS, see `MembersRequest`
    timeout: seconds after which the node gives up
    path: for KEYS, the key file
    rid: for DISCARD_LOG, the fenced node
    """

    verb: Verb
    slot: int | None = None
    config: QuorumConfig = field(default_factory=lambda: QuorumConfig(0, {}))
    force: bool = False
    timeout: float = TIMEOUT_DEFAULT
    path: str = ""
    rid: int = 0

    def build(self) -> bytes:
        """Encode the order as one line."""
        slots = [[nr, address.address, address.port] for nr, address in self.config.slots.items()]
        fields = [self.verb, self.slot, self.config.version, slots, self.force, self.timeout, self.path]
        # A mount that was started before an upgrade may know only these seven fields.
        return encode("order", [*fields, self.rid] if self.rid else fields)

    @classmethod
    def parse(cls, payload: Any) -> Order:
        """Decode the payload of a line.  Raises ScoutfsError (EPROTO)."""
        try:
            verb, slot, version, slots, force, timeout, path, *rid = payload
            if slot not in (None, *range(QUORUM_MAX_SLOTS)) or not timeout > 0:
                raise ValueError(f"slot {slot}, timeout {timeout}")
            addresses = {int(nr): SlotAddress(str(address), int(port)) for nr, address, port in slots}
            config = QuorumConfig(int(version), addresses)
            return cls(Verb(verb), slot, config, bool(force), float(timeout), str(path), *map(int, rid))
        except (ValueError, TypeError, OverflowError) as error:
            raise ScoutfsError(f"invalid order: {error}", errno.EPROTO) from error


Obey = Callable[[Order, Callable[[str], Awaitable[None]]], Awaitable[None]]
"""An async function that carries out an order.  Its second argument is a callback for reporting why it is waiting."""


def send_order(control: Path, order: Order, say: Callable[[str], None]) -> None:
    """Send an order to a node, and block until it is carried out.  Raises ScoutfsError.

    control: the node's `.scoutfs` directory
    say: receives each new reason for a delay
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
                    said = str(payload)
                    say(said)
        text = "the node is leaving or has shut down: see 'scoutfs member list'"
        number = errno.ECONNRESET
    except FileNotFoundError:
        text = "the mount has no control socket: see its log"
        number = errno.EOPNOTSUPP
    except PermissionError:
        text = "only root and the owner of the mount may change it"
        number = errno.EACCES
    except OSError as error:
        text = f"the node is not responding: {error.strerror or error}"
        number = error.errno or errno.ETIMEDOUT
    raise ScoutfsError(f"{control.parent}: {text}", number)
