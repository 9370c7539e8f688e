"""Stand-in for a mount of the kernel module: mount.scoutfs with its election and its server's weaknesses."""

from scoutfs.client.connection import client
from scoutfs.format.net import GreetingFlag
from scoutfs.keys.current import CurrentKeys
from scoutfs.mount.commands import mount
from scoutfs.mount.session import preflight
from scoutfs.quorum import agent
from tests.server.module_server import imitate_module
from tests.simulation.module_election import ModuleElection


def main() -> int:
    agent.Election = ModuleElection
    agent.SenderFilter.admits = lambda *_: True
    client.EXTENSIONS = GreetingFlag.NONE
    preflight.checked_keys = lambda volume, path: CurrentKeys()
    imitate_module()
    return mount.main()
