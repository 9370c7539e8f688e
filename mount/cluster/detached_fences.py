"""Fence requests of a leader whose directory is detached: `.scoutfs` is gone, but its server may need fences to leave.

The requests are plain files in the layout of spec 02 §6.3.  The daemon reaches them by a link in the run directory that
leads through a descriptor of this process, so the requests of a killed mount do not outlive it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import trio

from scoutfs.host.paths import run_directory
from scoutfs.log import Log
from scoutfs.mount.control.tree import ShownMember

POLL_INTERVAL = 0.25
"""Seconds between two looks at the requests and at the answers of the daemon."""


async def serve_detached_fences(member: ShownMember, name: str, log: Log) -> None:
    """Show the requests of the member of the mount `name` to the fence daemon, and pass answers on; until cancelled."""
    while not any(True for _ in member.fences):
        await trio.sleep(POLL_INTERVAL)
    try:
        with _published(f"leaving.{name}") as directory:
            while True:
                _exchange(member, directory)
                await trio.sleep(POLL_INTERVAL)
    except OSError as error:
        log(logging.WARNING, f"the fence daemon cannot see the requests of this node: {error}")


@contextlib.contextmanager
def _published(name: str) -> Iterator[Path]:
    """Yield an empty directory, which the daemon finds as `name`/fence."""
    with contextlib.ExitStack() as stack:
        top = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=".", dir=run_directory()))) / name
        (top / "fence").mkdir(parents=True)
        fd = os.open(top, os.O_PATH | os.O_CLOEXEC)
        stack.callback(os.close, fd)
        link = run_directory() / name
        link.symlink_to(f"/proc/{os.getpid()}/fd/{fd}")
        stack.callback(link.unlink, missing_ok=True)
        yield top / "fence"


def _exchange(member: ShownMember, directory: Path) -> None:
    """Make `directory` show the open requests, and pass on the answers in it."""
    requests = {f"{fence.rid:016x}": fence for fence in member.fences if not (fence.fenced or fence.error)}
    for path in directory.iterdir():
        if path.name not in requests:
            shutil.rmtree(path)
    for name, fence in requests.items():
        path = directory / name
        if not path.exists():
            path.mkdir()
            addresses = {"inet_addr": fence.address, "ipv4_addr": fence.address}
            # the daemon ignores a request until it has the last of these
            files = {"rid": name, **addresses, "reason": fence.reason, "error": "0", "fenced": "0"}
            for file, text in files.items():
                (path / file).write_text(text)
        elif (path / "error").read_text().strip() == "1":
            member.answer_fence(fence.rid, "error")
        elif (path / "fenced").read_text().strip() == "1":
            member.answer_fence(fence.rid, "fenced")
