"""Fence requests of a leader whose directory is already unmounted.

`.scoutfs` is gone by then, but the server may have to fence a node before it can stop.  After a lazy unmount, it even
leads for as long as any user keeps a file open.

So the requests are shown as plain files in the layout of spec 02 §6.3.  The fence daemon finds them through a link in
the run directory.  That link goes through a descriptor of this process, so they disappear if the process is killed.
"""

import contextlib
import logging
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import trio

from scoutfs.host.paths import run_directory
from scoutfs.log import Log, RepeatFilter
from scoutfs.member.handle import MemberHandle
from scoutfs.mount.control.tree import ShownMember

POLL_INTERVAL = 0.25
"""Seconds between two checks for new requests and for answers from the daemon."""


async def serve_detached_fences(member: MemberHandle, name: str, is_detached: Callable[[], bool], log: Log) -> None:
    """Publish the member's fence requests for the daemon, and forward its answers, until cancelled.

    name: name of the node in the run directory
    is_detached: returns True while the mount point does not lead to `.scoutfs`
    """
    failures = RepeatFilter(log)
    while True:
        while not member.fences:
            await member.changed()
        if is_detached():
            try:
                with _published(f"leaving.{name}") as directory:
                    while is_detached():
                        _exchange(member, directory)
                        await trio.sleep(POLL_INTERVAL)
            except OSError as error:
                text = f"the fence daemon cannot see the requests of this node: {error}"
                failures.once(error.errno, logging.WARNING, text)
        await trio.sleep(POLL_INTERVAL)


@contextlib.contextmanager
def _published(name: str) -> Iterator[Path]:
    """Create an empty directory for fence requests, and yield its path.

    The fence daemon reaches the directory as `name`/fence in the run directory.  It is removed when the context exits.
    """
    with contextlib.ExitStack() as stack:
        hidden = stack.enter_context(tempfile.TemporaryDirectory(prefix=".", dir=run_directory()))
        top = Path(hidden) / name
        (top / "fence").mkdir(parents=True)
        fd = os.open(top, os.O_PATH | os.O_CLOEXEC)
        stack.callback(os.close, fd)
        link = run_directory() / name
        link.symlink_to(f"/proc/{os.getpid()}/fd/{fd}")
        stack.callback(link.unlink, missing_ok=True)
        yield top / "fence"


def _exchange(member: ShownMember, directory: Path) -> None:
    """Update `directory` to show the unanswered requests, and forward the answers that the daemon wrote there."""
    requests = {f"{fence.rid:016x}": fence for fence in member.fences if not (fence.fenced or fence.error)}
    for path in directory.iterdir():
        if path.name not in requests:
            shutil.rmtree(path)
    for name, fence in requests.items():
        path = directory / name
        if not path.exists():
            path.mkdir()
            addresses = {"inet_addr": fence.address, "ipv4_addr": fence.address}
            # The order matters: the daemon ignores a request until the last of these files exists.
            files = {"rid": name, **addresses, "reason": fence.reason, "error": "0", "fenced": "0"}
            for file, text in files.items():
                (path / file).write_text(text)
        elif (path / "error").read_text().strip() == "1":
            member.answer_fence(fence.rid, "error")
        elif (path / "fenced").read_text().strip() == "1":
            member.answer_fence(fence.rid, "fenced")
