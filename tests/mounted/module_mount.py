"""Stand-in for a mount of the kernel module: mount.scoutfs with its election rules and its server's weaknesses."""

from __future__ import annotations

from functools import partial

from scoutfs.client.connection import client
from scoutfs.format.net import GreetingFlag
from scoutfs.member import process
from scoutfs.mount.commands import mount
from scoutfs.quorum.actions import KERNEL_MODULE_RULES
from tests.server.module_server import imitate_module


def main() -> int:
    process.Agent = partial(process.Agent, rules=KERNEL_MODULE_RULES)
    client.EXTENSIONS = GreetingFlag.NONE
    imitate_module()
    return mount.main()
