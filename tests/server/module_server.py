"""Known weaknesses of the kernel module's server (spec 02), for our own server, so that tests need no module."""

from collections.abc import Callable

from scoutfs.format.net import GreetingFlag, Header
from scoutfs.format.quorum import SlotAddress
from scoutfs.server import lifecycle, service
from scoutfs.server.clients import Clients, Welcome


def imitate_module(replace: Callable[[object, str, object], None] = setattr) -> None:
    """Make all servers of this process offer no extension, so no lease (W7), and accept a reclaimed node (W16).

    replace: sets an attribute, such as `monkeypatch.setattr`
    """
    strict = Clients.greet

    def greet(self: Clients, header: Header, payload: bytes, peer: SlotAddress, *, recorded: bool = True) -> Welcome:
        self.refused.clear()
        return strict(self, header, payload, peer)

    replace(Clients, "greet", greet)
    replace(service, "EXTENSIONS", GreetingFlag.NONE)
    for module in (lifecycle, service):
        replace(module, "record_kernel_host", lambda *arguments: None)
