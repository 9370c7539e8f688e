"""`mount.scoutfs` that waits at a step of joining, rejoining, leaving or changing the members.

A test creates the file `STEP` in the directory of the variable `BREAKPOINTS`.  The first process that reaches the step
renames it to `reached`, and waits until that file is removed.
"""

import contextlib
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from scoutfs.format.quorum import Event
from scoutfs.mount.commands import mount
from scoutfs.mount.session import rejoining, resources
from scoutfs.quorum import agent
from scoutfs.server import lifecycle, membership, requests

VARIABLE, REACHED = "BREAKPOINTS", "reached"


def main() -> int:
    """Run the command and return its exit status."""
    install(_wait_at)
    return mount.main()


def install(wait_at: Callable[[str], None]) -> None:
    """Make this process call a function at each step, with the name of the step."""

    def surround(owner: object, name: str, step_of: Callable[..., str]) -> None:
        function = getattr(owner, name)

        def surrounded(*arguments: object, **keywords: object) -> object:
            wait_at(f"before {step_of(*arguments)}")
            result = function(*arguments, **keywords)
            wait_at(f"after {step_of(*arguments)}")
            return result

        setattr(owner, name, surrounded)

    def kind(step: Any) -> str:
        return "addition" if step.added else "removal"

    def event(_volume: object, _slot: int, written: Event, *_: object) -> str:
        return written.name

    def awaited(_: object, text: str) -> str:
        words = {"its I/O": "end of IO", "caches": "invalidation", "reclaim": "wait for reclaim", "again": "pause"}
        return next((step for word, step in words.items() if word in text), "wait for devices")

    # an addition writes its empty block in `_prepare`
    surround(membership.MembersHandler, "_prepare", lambda _, step: f"preparation of {kind(step)}")
    surround(agent.Agent, "reconfigure", lambda _, config: f"answer with {len(config.slots)} slots")
    surround(agent.Agent, "hand_over", lambda *_: "hand-over")
    surround(lifecycle.ServerThread, "start", lambda *_: "start of server")
    surround(agent, "update_block", event)
    surround(requests, "record", lambda *_: "record")
    surround(requests, "reclaim", lambda *_: "reclaim")
    surround(rejoining.Rejoining, "_waits", awaited)
    surround(resources.NodeResources, "successor", lambda *_: "registration")


def _wait_at(step: str) -> None:
    directory = Path(os.environ[VARIABLE])
    with contextlib.suppress(FileNotFoundError):
        (directory / step).rename(directory / REACHED)
        while (directory / REACHED).exists():
            time.sleep(0.01)
