"""The election agent's view of the state of its own server (spec 02 §7).  Pure."""

from enum import IntEnum
from typing import NamedTuple

from scoutfs.format.quorum import Event


class ServerStatus(IntEnum):
    """The stages of the server's lifecycle (spec 02 §7).

    The kernel module has no FENCED stage.  It means that all earlier leaders are fenced, and startup is paused until
    our quorum block names our own node.
    """

    DOWN = 0
    STARTING = 1
    UP = 2
    STOPPING = 3
    FENCED = 4


class LedServer(NamedTuple):
    """The state of our server from our election until its STOP record.  Immutable: methods return the new state.

    start_term: the server's term; 0 before its ELECT is durable and after it has exited
    recorded: the latest event in our block for this server: 0 (none), ELECT or FENCE
    elect_is_due: True while ELECT is not yet durable
    stop_requested: True once StopServer has been issued
    """

    status: ServerStatus = ServerStatus.DOWN
    start_term: int = 0
    recorded: int = 0
    elect_is_due: bool = False
    stop_requested: bool = False

    @property
    def is_running(self) -> bool:
        """True if the server has been started and is not yet stopping."""
        return self.status not in (ServerStatus.STOPPING, ServerStatus.DOWN)

    @property
    def is_stopping(self) -> bool:
        """True from the time the server fails or is asked to stop until it is down."""
        return self.status is ServerStatus.STOPPING or (self.stop_requested and self.status is not ServerStatus.DOWN)

    @property
    def is_waiting(self) -> bool:
        """True while we are waiting for ELECT to reach the disk or for the server to stop."""
        return self.elect_is_due or self.is_stopping

    @property
    def has_ended(self) -> bool:
        """True if the server is down but STOP is not recorded yet."""
        return self.start_term != 0 and self.status is ServerStatus.DOWN

    @property
    def is_gone(self) -> bool:
        """True if there is no server and nothing left to record."""
        return self.start_term == 0 and self.status is ServerStatus.DOWN

    @property
    def lacks_fence(self) -> bool:
        """True if the server is up but FENCE is not recorded yet."""
        return self.status is ServerStatus.UP and self.recorded == Event.ELECT

    def elected(self) -> LedServer:
        """Return the state after winning an election, while ELECT is being written."""
        return self._replace(recorded=0, elect_is_due=True)

    def elect_is_durable(self, term: int) -> LedServer:
        """Return the state once ELECT for `term` is on disk.  STOP must follow, even if the server never starts."""
        return self._replace(start_term=term, recorded=int(Event.ELECT), elect_is_due=False)

    def fence_is_durable(self) -> LedServer:
        """Return the state once FENCE is on disk, which declares that all earlier leaders are fenced."""
        return self._replace(recorded=int(Event.FENCE))

    def started(self) -> LedServer:
        """Return the state after StartServer has been issued."""
        return self._replace(status=ServerStatus.STARTING, stop_requested=False)

    def stop_sent(self) -> LedServer:
        """Return the state after StopServer has been issued, which happens only once per run."""
        return self._replace(stop_requested=True)

    def became(self, status: ServerStatus) -> LedServer:
        """Return the state after the server reports a new status."""
        return self._replace(status=status, stop_requested=self.stop_requested and status is not ServerStatus.DOWN)

    def stop_is_recorded(self) -> LedServer:
        """Return the state once STOP has been queued for writing, or deliberately skipped."""
        return self._replace(start_term=0)
