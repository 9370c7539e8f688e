"""Recorded sessions of a kernel mount with its two servers, reproduced by our sessions."""

import pytest

from scoutfs.format.net import Command, Greeting, NetError
from scoutfs.network.framing import Frame, FrameDecoder, Side
from scoutfs.network.session import ClientSession, PeerRequest, Response, ServerSession, Session
from tests.network.capture import Message, messages, tcp_streams


class Replay:
    """Our client and server sessions, which reproduce the recorded messages in the order of their dependencies.

    Only `recv_seq` may differ, since it depends on the time of sending: no message may acknowledge one that has not
    arrived.
    """

    def __init__(self, client: ClientSession, up: list[Frame], down: list[Frame]) -> None:
        self.client, self.server = client, ServerSession(up[0].header.id)
        self.up, self.down = up, down
        self.asked_by_server: dict[int, PeerRequest] = {}
        self.asked_by_client: dict[int, PeerRequest] = {}

    def greet(self) -> None:
        hello, answer = self.up.pop(0), self.down.pop(0)
        wish = Greeting.parse(hello.payload)
        assert wish.server_term == self.client.server_term
        assert numbers(read(Side.SERVER, self.client.greet(wish))[0]) == numbers(hello)
        self.client.greeted(answer, wish)
        self.server.attach()

    def run(self) -> None:
        while self.up or self.down:
            if self.up and self.may_come(self.up[0]):
                self.client_says(self.up.pop(0))
            else:
                self.server_says(self.down.pop(0))
        self.client.detach()

    def may_come(self, frame: Frame) -> bool:
        """Return True if the messages that this one acknowledges, and the request of a response, have been sent."""
        if frame.header.recv_seq > self.client.recv_seq:
            return False
        return not frame.header.response or frame.header.id in self.asked_by_server

    def client_says(self, frame: Frame) -> None:
        if frame.header.response:
            self.client.respond(self.asked_by_server.pop(frame.header.id), frame.payload, frame.header.error)
        elif not self.client.has_unsent:  # otherwise it is resent
            self.client.request(frame.header.command, frame.payload)
        assert numbers(said(self.client)) == numbers(frame)
        got = self.server.receive(frame)
        if isinstance(got, PeerRequest):
            self.asked_by_client[got.id] = got
        else:
            assert isinstance(got, Response)

    def server_says(self, frame: Frame) -> None:
        if frame.header.response:
            self.server.respond(self.asked_by_client.pop(frame.header.id), frame.payload, frame.header.error)
        else:
            self.server.request(frame.header.command, frame.payload)
        assert numbers(said(self.server)) == numbers(frame)
        assert frame.header.recv_seq <= self.server.recv_seq
        got = self.client.receive(frame)
        if isinstance(got, PeerRequest):
            self.asked_by_server[got.id] = got
        else:
            assert isinstance(got, Response)


def read(side: Side, data: bytes) -> list[Frame]:
    decoder = FrameDecoder(side)
    decoder.feed(data)
    frames = []
    while (frame := decoder.next_frame()) is not None:
        frames.append(frame)
    return frames


def numbers(frame: Frame | Message) -> tuple[object, ...]:
    """Return all fields except the acknowledgement."""
    if isinstance(frame, Message):
        return frame.seq, frame.id, frame.cmd, bool(frame.flags), frame.error, frame.payload
    header = frame.header
    return header.seq, header.id, header.command, header.response, header.error, frame.payload


def said(session: Session) -> Message:
    batch = session.take(1)
    assert batch.messages == 1
    (message,) = messages(batch.data)
    return message


@pytest.mark.parametrize("ports", [(33064, 52272), (33078, 52286)], ids=["mount 52f896", "mount 24fa06"])
def test_replaying_a_recorded_session_gives_the_same_sequence_numbers(ports: tuple[int, int]) -> None:
    """From the first greeting through the leader's death to the farewell to the next: 133 and 137 messages each way."""
    streams = tcp_streams("cluster3/lo")
    client = ClientSession()
    for port in ports:
        (up,) = [read(Side.SERVER, stream.data) for stream in streams if stream.source[1] == port]
        (down,) = [read(Side.CLIENT, stream.data) for stream in streams if stream.target[1] == port]
        hello = up[0].header.seq
        # requests queued before the greeting: unanswered ones of the dead server, and new ones
        for frame in up[1:]:
            if frame.header.seq < hello and frame.header.id not in client.waiting:
                client.request(frame.header.command, frame.payload)
        replay = Replay(client, up, down)
        replay.greet()
        replay.run()
    assert client.waiting == ()
    assert client.server_term == 13  # spec 02 §5.4: slot 2 was elected with term 13


def test_a_recorded_server_error_is_decoded_as_an_error() -> None:
    """The only error in the captures: ENOENT of GET_LOG_MERGE."""
    errors = {
        (frame.header.command, frame.header.error)
        for capture in ("cluster3/lo", "three-guests/br0")
        for stream in tcp_streams(capture)
        if stream.source[1] in (19700, 19701, 19702)
        for frame in read(Side.CLIENT, stream.data)
        if frame.header.error
    }
    assert errors == {(Command.GET_LOG_MERGE, NetError.ENOENT)}
