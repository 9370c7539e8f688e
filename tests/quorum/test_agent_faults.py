"""Injected failures: if the n-th operation of an agent fails, it continues, or ends with one error line.

Its block stays valid in both cases.  Two agents of three slots elect a leader, run for a while and leave.  The n-th
disk or socket operation of the first fails, for n = 1, 2, 3 ... until a run has fewer operations.  The first agent
leads or follows.
"""

import errno
import logging
import os
import socket
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio
import trio.testing

from scoutfs.format.quorum import Event
from tests.budget import budget, soak
from tests.faults import NthFails
from tests.quorum.members import Disk, Member, free_config, inline, running, until

pytestmark = pytest.mark.long

Clock = trio.testing.MockClock
RUNS_MAX = 400


class NthSocket(socket.socket):
    """Socket whose n-th send or receive (from 1) fails; a receive without a datagram counts too."""

    def __init__(self, sock: socket.socket, n: int, kind: str) -> None:
        super().__init__(fileno=sock.detach())
        self.n, self.kind, self.count = n, kind, 0

    @property
    def happened(self) -> bool:
        return self.count >= self.n

    def _is_it(self) -> bool:
        self.count += 1
        return self.count == self.n

    def recvfrom(self, size):
        if not self._is_it():
            return super().recvfrom(size)
        if self.kind in ("EBADF", "ECONNREFUSED"):
            raise OSError(getattr(errno, self.kind), os.strerror(getattr(errno, self.kind)))
        data, source = super().recvfrom(size)
        return (data[:-1], source) if self.kind == "short" else (b"", source)

    def sendto(self, data, address):
        if not self._is_it():
            return super().sendto(data, address)
        if self.kind == "nothing":
            return len(data)  # lost on its way
        if self.kind == "short":
            return super().sendto(data[:-1], address)
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))


class Slow(Random):
    """Random numbers for the longest timeouts."""

    def randrange(self, stop: int) -> int:  # type: ignore[override]
        return stop - 1


def pair(disk: Disk, first_leads: bool, **options: Any) -> tuple[Member, Member]:
    """Return two members; the first, which gets the options, leads or follows unless an operation fails."""
    config = free_config()
    first = Member(disk, config, 0, heartbeat_timeout=2.0, random=Random(1) if first_leads else Slow(), **options)
    second = Member(
        disk, config, 1, heartbeat_timeout=2.0, random=Slow() if first_leads else Random(1), run_sync=inline
    )
    return first, second


async def run(disk: Disk, first: Member, second: Member, stay: float) -> None:
    """Elect a leader, run for `stay` seconds after FENCE, leave, and check the result."""
    async with running(first, second):
        members = [first, second]

        def done() -> bool:
            alive = [m for m in members if m.result == "running"]
            return len(alive) < 2 or any(m.published and m.status.server_event == 3 for m in alive)

        await until(done, 60)
        await trio.sleep(stay)
        for member in members:
            member.agent.leave()
        await until(lambda: all(m.result != "running" for m in members), 60)
    assert second.result is None
    for member in members:
        check(disk, member)


def check(disk: Disk, member: Member) -> None:
    block = disk.block(member.slot)
    records = list(block.events.values())
    assert block.write_nr == max((record.write_nr for record in records), default=0)
    assert all(record.rid == member.rid for record in records)
    assert block.event(Event.STOP).term <= block.greatest_term
    errors = [text for level, text in member.lines if level == logging.ERROR]
    if member.result is None:
        assert not block.may_be_running
        assert block.leader is None
        assert member.server.log[-1:] in ([], ["stop"])
    else:
        assert "\n" not in member.result
        assert errors[-1].startswith(member.result)
        assert errors[-1].endswith("This node no longer takes part in quorum; remount it to restore that.")
        # no server keeps running after its agent has ended
        assert member.server.log[-1:] in ([], ["stop"])
        assert not any("Traceback" in text for text in errors)


@soak
@pytest.mark.parametrize(
    ("kind", "leads"),
    [
        ("EIO", True),
        ("delayed", True),
        ("EIO", False),
        ("short", False),
        ("nothing", False),
        *budget([], [("short", True), ("nothing", True), ("delayed", False)]),
    ],
)
def test_every_disk_operation_may_fail(tmp_path: Path, kind: str, leads: bool) -> None:
    ended = 0
    for n in range(1, RUNS_MAX):
        disk = Disk(tmp_path)
        io = NthFails(RUNS_MAX, kind)
        delays = Delays(n if kind == "delayed" else RUNS_MAX)

        async def main(disk: Disk = disk, io: NthFails = io, delays: Delays = delays, n: int = n) -> Member:
            first, second = pair(disk, leads, run_sync=delays, io=io)
            # operations that opened the volume are not those of the agent
            io.count, io.n = 0, n if kind != "delayed" else RUNS_MAX
            await run(disk, first, second, stay=1.2)
            return first

        member = trio.run(main, clock=Clock(autojump_threshold=0))
        ended += member.result is not None
        assert member.result is None or "BEGIN" in member.result or "cannot read this node's block" in member.result
        if io.happened is None and delays.count < delays.n:
            break
    assert n > 4
    # partial transfers are completed, and delays are harmless
    assert (ended > 0) == (kind in ("EIO", "nothing"))


class Delays:
    """Runner of disk operations that delays the n-th (from 1) by 3 seconds."""

    def __init__(self, n: int) -> None:
        self.n, self.count = n, 0

    async def __call__(self, function: Callable[[], object]) -> object:
        self.count += 1
        if self.count == self.n:
            await trio.sleep(3)
        return await inline(function)


@soak
@pytest.mark.parametrize(
    ("kind", "leads"),
    [
        ("EBADF", True),
        ("EBADF", False),
        ("ECONNREFUSED", True),
        ("short", True),
        ("nothing", False),
        *budget([], [("nothing", True)]),
    ],
)
def test_every_socket_operation_may_fail(tmp_path: Path, kind: str, leads: bool) -> None:
    ended = 0
    for n in range(1, RUNS_MAX):
        disk = Disk(tmp_path)

        async def main(disk: Disk = disk, n: int = n) -> Member:
            first, second = pair(disk, leads, run_sync=inline, wrap=partial(NthSocket, n=n, kind=kind))
            await run(disk, first, second, stay=0.15)
            return first

        member = trio.run(main, clock=Clock(autojump_threshold=0))
        ended += member.result is not None
        sock = member.agent._sock
        assert isinstance(sock, NthSocket)
        if not sock.happened:
            break
    assert n > 10
    # only a permanently broken socket ends an agent
    assert (ended > 0) == (kind == "EBADF")
