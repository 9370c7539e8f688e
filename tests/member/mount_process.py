"""Mount without FUSE: a process with a member, controlled by words on its standard input.

    python -m tests.member.mount_process '{"meta": ..., "data": ..., "slots": {"0": ["127.0.0.1", 4000]}, "slot": 0}'

Every line of output is a JSON object: `spawned` (pid), `refused` (text, errno), `log` (level, text), `status` (text),
`facts` and `left`.  Words: `facts`, `leave`, `kill`, `option NAME VALUE`, `fenced RID`, `error RID`.
"""

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import Registration
from scoutfs.format.quorum import QuorumConfig, SlotAddress
from scoutfs.member.handle import MemberHandle, MemberOptions, spawn_member
from scoutfs.member.process import MonotonicClock, ServerSetup, server_thread
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.status import format_status
from scoutfs.server.lifecycle import ServerInfo
from scoutfs.storage.volume import Volume


def say(**event: Any) -> None:
    print(json.dumps(event), flush=True)


class InstantServer:
    """Server that starts and stops immediately."""

    def __init__(self, setup: ServerSetup) -> None:
        self.setup = setup
        self.status = ServerStatus.DOWN
        self.term = 0

    def start(self, term: int, *, confirm: bool = False, doubt: object = None) -> None:
        self.term = term
        self._become(ServerStatus.STARTING)
        self._become(ServerStatus.FENCED if confirm else ServerStatus.UP)

    def go_on(self) -> None:
        self._become(ServerStatus.UP)

    def stop(self) -> None:
        self._become(ServerStatus.STOPPING)
        self._become(ServerStatus.DOWN)

    def info(self) -> ServerInfo:
        return ServerInfo(self.status, self.term)

    def _become(self, status: ServerStatus) -> None:
        self.status = status
        self.setup.on_status(status)


class BrokenServer(InstantServer):
    """Server with a defect."""

    def start(self, term: int, *, confirm: bool = False, doubt: object = None) -> None:
        raise ZeroDivisionError("a defect")


class UnbuildableServer(InstantServer):
    """Server whose constructor fails."""

    def __init__(self, setup: ServerSetup) -> None:
        os.abort()


SERVERS = {"instant": InstantServer, "broken": BrokenServer, "unbuildable": UnbuildableServer, "real": server_thread}


def main() -> None:
    given = json.loads(sys.argv[1])
    os.pipe()
    volume = Volume.open(given["data"], given.get("meta"))
    config = volume.super.quorum_config
    if "slots" in given:
        config = QuorumConfig(1, {int(nr): SlotAddress(*address) for nr, address in given["slots"].items()})
    rid, slot = given["rid"], given["slot"]
    registration = Registration.create(fsid=volume.fsid, rid=rid, slot=slot, directory=Path(given["registrations"]))
    options = MemberOptions(given.get("heartbeat_timeout_ms", 2000), local_fencing=given.get("local_fencing", True))
    server = SERVERS[given.get("server", "instant")]
    try:
        handle = spawn_member(volume, config, slot, rid, options, registration, make_server=server)
    except ScoutfsError as error:
        say(refused=str(error), errno=error.errno)
        registration.release(clean=True)
        return
    say(spawned=handle.pid)
    trio.run(serve, handle, registration, clock=MonotonicClock())


async def serve(handle: MemberHandle, registration: Registration) -> None:
    shown: list[tuple[object, ...]] = [()]

    def show() -> None:
        """Print the important fields of the status whenever they change."""
        status = handle.status
        if status is None:
            return
        now = (status.term, status.role, status.server_event, handle.alive, handle.server.get("status"), handle.fences)
        if now != shown[0]:
            shown[0] = now
            say(status=facts(handle))

    handle.on_change = show
    async with trio.open_nursery() as nursery:
        await nursery.start(handle.run, lambda level, text: say(log=text, level=level))
        async for line in trio.wrap_file(sys.stdin):
            word, *rest = line.split()
            if word == "facts":
                say(facts=facts(handle))
            elif word == "option":
                handle.set_option(rest[0], int(rest[1]))
            elif word in ("fenced", "error"):
                handle.answer_fence(int(rest[0], 16), "fenced" if word == "fenced" else "error")
            elif word == "kill":
                handle.kill()
            elif word == "leave":
                await handle.leave()
                registration.release(clean=handle.left is None)
                say(left=handle.left)
                break
        nursery.cancel_scope.cancel()


def facts(handle: MemberHandle) -> dict[str, Any]:
    status = handle.status
    return {
        "alive": handle.alive,
        "pid": handle.pid,
        "leader": handle.is_leader,
        "term": status.term if status else None,
        "event": status.server_event if status else None,
        "text": format_status(status, time.monotonic()) if status else "",
        "counters": {name: value for name, value in handle.counters.items() if value},
        "server": handle.server,
        "fences": [f"{view.rid:016x} {int(view.fenced)}{int(view.error)}" for view in handle.fences],
        "left": handle.left,
    }


if __name__ == "__main__":
    main()
