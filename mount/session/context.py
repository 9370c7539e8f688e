"""State of a mount that persists when a fenced node is replaced."""

from dataclasses import dataclass, field, replace

from scoutfs.host.event_loop import StallMeter
from scoutfs.mount.cluster.membership import WantedRole
from scoutfs.mount.control.running_options import RunningOptions
from scoutfs.mount.host.daemonize import MountLog
from scoutfs.mount.session.carried_state import CarriedState
from scoutfs.mount.session.host import Host
from scoutfs.mount.session.kernel_connection import KernelConnection
from scoutfs.mount.session.publication import Publication


@dataclass(frozen=True, slots=True)
class MountContext:
    """Objects that a fenced node shares with its successor."""

    host: Host
    kernel: KernelConnection
    options: RunningOptions
    role: WantedRole
    carried: CarriedState
    publication: Publication
    log: MountLog
    stalls: StallMeter = field(default_factory=StallMeter)

    def key_file_changed(self, path: str) -> None:
        """Record the key file that a remount has switched to."""
        self.options.given = replace(self.options.given, key_file=path)
        self.publication.options_changed(self.options.current)
