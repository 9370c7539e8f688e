"""The control socket of a mount: orders, and commands that wait for its end."""

import errno
import json
import os
from functools import partial
from pathlib import Path

import pytest
import trio

from scoutfs.errors import ScoutfsError
from scoutfs.host.sockets import listening_socket
from scoutfs.member.orders import Order, Verb, send_order
from scoutfs.mount.control.listener import ControlListener
from tests.deadlines import until


class Mount:
    """Listener whose orders succeed for slot 1, wait for the end for slot 2, and fail otherwise."""

    def __init__(self, directory: Path, nursery: trio.Nursery) -> None:
        self.directory, self.ending, self.abandoned = directory, trio.Event(), trio.Event()
        self.listener = ControlListener(self.obey, self.ending, self.abandoned.set, trio.lowlevel.checkpoint)
        (directory / "control").write_text(f"{directory / 's'}\n")
        nursery.start_soon(self.listener.serve, listening_socket(directory / "s"))

    async def obey(self, order: Order, say) -> None:
        for text in ("one", "one", "two"):
            await say(text)
        if order.slot == 2:
            self.ending.set()
            await trio.sleep_forever()
        if order.slot != 1:
            raise ScoutfsError("not that slot", errno.EBUSY)

    async def connect(self, line: bytes) -> trio.SocketStream:
        stream = await trio.open_unix_socket(self.directory / "s")
        await stream.send_all(line)
        return stream


@pytest.fixture
async def mount(tmp_path: Path, nursery: trio.Nursery) -> Mount:
    return Mount(tmp_path, nursery)


async def test_orders_are_executed_refused_or_aborted_when_the_mount_ends(mount: Mount):
    said: list[str] = []
    await trio.to_thread.run_sync(send_order, mount.directory, Order(Verb.BE, 1), said.append)
    assert said == ["one", "two"]
    for slot, number in ((0, errno.EBUSY), (99, errno.EPROTO), (2, errno.ECONNRESET), (1, errno.ECONNRESET)):
        with pytest.raises(ScoutfsError) as caught:
            await trio.to_thread.run_sync(partial(send_order, mount.directory, Order(Verb.BE, slot), said.append))
        assert caught.value.errno == number


async def test_all_following_commands_receive_messages(mount: Mount):
    async with await mount.connect(b'["follow", null]\n') as first:
        await mount.listener.has_followers.wait()
        mount.listener.say("waits for slot 2")
        # later connections receive it too
        async with await mount.connect(b'["follow", null]\n') as second:
            for stream in (first, second):
                assert json.loads(await stream.receive_some()) == ["say", "waits for slot 2"]
    await until(lambda: not mount.listener.has_followers.is_set())


async def test_only_a_valid_request_from_root_or_the_owner_abandons_the_mount(
    mount: Mount, monkeypatch: pytest.MonkeyPatch
):
    for garbage in (b"what\n", b"[]\n", b'["dance", 1]\n', b"[" * 2000 + b"\n"):
        async with await mount.connect(garbage) as stream:
            assert await stream.receive_some() == b""
    if os.geteuid() == 0:
        with trio.socket.socket(trio.socket.AF_UNIX) as stranger:
            (mount.directory / "s").chmod(0o666)
            mount.directory.chmod(0o755)
            monkeypatch.chdir(mount.directory)
            os.seteuid(65534)
            try:
                stranger._sock.connect("s")
            finally:
                os.seteuid(0)
            assert await stranger.recv(1) == b""
    assert not mount.abandoned.is_set()
    async with await mount.connect(b'["abandon", null]\n'):
        await mount.abandoned.wait()
