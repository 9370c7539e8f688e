"""Lock messages between a server and its mounts, through sessions."""

from scoutfs.files.store import inode_request
from scoutfs.format.net import Command, Header, NetError
from scoutfs.format.payloads import LockMode
from scoutfs.locks.messages import LockMessage
from scoutfs.metadata.shared_trees.volume import SequenceNumbers
from scoutfs.network.framing import Frame
from scoutfs.network.session import PeerRequest, Response, ServerSession
from scoutfs.server.locks.lock_and_omap import LockAndOmapService
from tests.network.capture import Message, messages

NULL, READ, WRITE, _ = LockMode
A, B = 1, 2
ONE, OTHER = inode_request(1).start, inode_request(2).start


class World:
    """Two mounts, and the messages to them."""

    def __init__(self) -> None:
        self.sessions = {rid: ServerSession(1) for rid in (A, B)}
        self.service = LockAndOmapService(SequenceNumbers(), (), self.sessions.get, lambda: bytes(72), lambda: True)
        self.seqs = {A: 1, B: 1}
        for rid, session in self.sessions.items():
            session.attach()
            self.service.greeted(rid)

    def told(self, rid: int) -> list[Message]:
        return messages(self.sessions[rid].take(100).data)

    def asks(self, rid: int, id: int, key: bytes, mode: LockMode) -> None:
        received = self._comes(rid, id, LockMessage(key, NULL, mode), response=False)
        assert isinstance(received, PeerRequest)
        self.service.lock(rid, self.sessions[rid], received)

    def answers(self, rid: int, id: int, key: bytes, old: LockMode, new: LockMode) -> None:
        received = self._comes(rid, id, LockMessage(key, old, new), response=True)
        assert isinstance(received, Response)
        self.service.answered(rid, received)

    def _comes(self, rid: int, id: int, lock: LockMessage, *, response: bool) -> PeerRequest | Response | None:
        self.seqs[rid] += 1
        return self.sessions[rid].receive(
            Frame(Header(self.seqs[rid], 0, id, 48, Command.LOCK, response), lock.build())
        )


def test_a_response_to_the_previous_server_is_not_matched_with_a_new_request() -> None:
    """Mounts of the original may send one, with an id that this server has used again (spec 05 §2.10, R8)."""
    world = World()
    for id, key in enumerate((ONE, OTHER), 10):
        world.asks(A, id, key, WRITE)
        world.asks(B, id, key, WRITE)
    world.told(B)
    asked = [message for message in world.told(A) if not message.flags]
    assert [LockMessage.parse(message.payload).key for message in asked] == [ONE, OTHER]
    world.answers(A, asked[0].id, inode_request(3).start, WRITE, NULL)
    (again,) = world.told(A)
    assert (again.id, LockMessage.parse(again.payload)) == (asked[1].id + 1, LockMessage(ONE, WRITE, NULL))
    assert world.told(B) == []
    world.answers(A, again.id, ONE, WRITE, NULL)
    world.answers(A, asked[1].id, OTHER, WRITE, NULL)
    assert [LockMessage.parse(message.payload).key for message in world.told(B)] == [ONE, OTHER]


def test_a_node_that_has_left_is_granted_no_locks() -> None:
    """Processes may use its files until the mount process has ended."""
    world = World()
    session = world.sessions.pop(A)
    world.service.leave(A)
    request = PeerRequest(Command.LOCK, 10, LockMessage(ONE, NULL, READ).build())
    world.service.lock(A, session, request)
    world.asks(B, 10, ONE, WRITE)
    (granted,) = world.told(B)
    assert LockMessage.parse(granted.payload).new_mode == WRITE


def test_a_node_may_leave_while_its_lock_is_revoked() -> None:
    """Its response arrives after its farewell, and must not close the connection that awaits the farewell response."""
    world = World()
    world.asks(A, 10, ONE, WRITE)
    world.asks(B, 10, ONE, WRITE)
    _, asked = world.told(A)
    del world.sessions[A]
    world.service.leave(A)
    world.service.answered(A, Response(Command.LOCK, asked.id, NetError.NONE, asked.payload))
    (granted,) = world.told(B)
    assert LockMessage.parse(granted.payload).new_mode == WRITE
