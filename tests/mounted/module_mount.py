"""Stand-in for a mount of the kernel module: mount.scoutfs with its election rules, no mark and no extension."""

from __future__ import annotations

from functools import partial

from scoutfs.client.connection import client
from scoutfs.format.net import GreetingFlag
from scoutfs.member import process
from scoutfs.mount.commands import mount
from scoutfs.quorum.actions import ORIGINAL_RULES
from scoutfs.server import lifecycle, service


def main() -> int:
    process.Agent = partial(process.Agent, rules=ORIGINAL_RULES)
    client.EXTENSIONS = service.EXTENSIONS = GreetingFlag.NONE
    lifecycle.record_kernel_host = service.record_kernel_host = lambda *arguments: None
    return mount.main()
