"""Stand-ins for the kernel, and for a mount whose values in the control directory are set by the test."""

import errno
from dataclasses import dataclass, field
from types import SimpleNamespace

from scoutfs.fencing.requests import FenceView
from scoutfs.mount.control.running_options import RunningOptions
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.options import parse_options
from scoutfs.quorum.status import QuorumStatus


class Kernel(Notifications):
    """Kernel that supports all notifications, and ignores them."""

    supports_prune = True

    def __init__(self) -> None:
        super().__init__(None)
        self.is_before_6_16 = False


class UnreachableMount:
    """`OwnMount` to which no path leads."""

    def can_force_lookups(self) -> bool:
        return False

    def look_up_in(self, *arguments: object) -> int:
        return errno.ENODEV

    def probe_size(self, *arguments: object) -> None:
        return None

    walk = look_up_in
    start_write_back = refresh_attributes = revalidate = drop_unused = probe_size


@dataclass
class FakeMember:
    status: QuorumStatus | None = None
    is_leader: bool = False
    fences: tuple[FenceView, ...] = ()
    answers: list[tuple[int, str]] = field(default_factory=list)

    def answer_fence(self, rid, answer):
        self.answers.append((rid, answer))


class FakeVolumeOptions:
    """Options of a volume whose server accepts every change."""

    def __init__(self) -> None:
        self.zone_blocks: int | None = None
        self.committed: int | None = None

    async def refresh(self):
        self.zone_blocks = self.committed

    async def set_zone_blocks(self, value):
        self.committed = value


class FakeMount:
    def __init__(self, options: str = "", member: FakeMember | None = None) -> None:
        self.logged: list[tuple[int, str]] = []
        self.changes: list[tuple[str, int]] = []
        self.options = RunningOptions(parse_options(options), self.log, lambda *change: self.changes.append(change))
        self.member = member
        self.device = (253, 1)
        self.fmt_vers = 2
        self.fsid = 0xE55DD113BCB49A2B
        self.rid = 0xC9E76D255F984B63
        self.metadata_path = "/dev/mapper/m0"
        self.volume_options = FakeVolumeOptions()
        self.load = SimpleNamespace(totals_text="{}\n", callers_text="{}\n", refresh=self.refresh_metrics)
        self.leaving = False
        self.blocked_requests: list[str] = []
        self.time = 1000.0
        self.values: dict[str, int] = {}

    def now(self):
        return self.time

    def counters(self):
        return self.values

    def log(self, level, text):
        self.logged.append((level, text))

    def connection_text(self):
        return "server 127.0.0.1:23450\nterm 11\n"

    def waiting_text(self):
        return ""

    def pids_text(self):
        return "mount 17\n"

    def log_text(self):
        return "a line\n"

    def errors_text(self):
        return ""

    def requests_text(self):
        return "".join(self.blocked_requests)

    def metrics_text(self):
        return "{}\n"

    async def refresh_metrics(self):
        pass

    async def list_locks(self):
        return None

    def keys_text(self):
        return ""

    def control_text(self):
        return "/run/scoutfs/x.socket\n"
