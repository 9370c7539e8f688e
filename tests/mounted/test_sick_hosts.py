"""One host of three is sick, and holds a lock that another one needs."""

from __future__ import annotations

import errno
import json
import os
import re
from collections.abc import Callable
from functools import partial

import pytest

from scoutfs.tools.cluster.storage import StorageFault, can_hang
from tests.budget import budget, soak
from tests.mounted.cluster import Scenarios, wait_until
from tests.mounted.hosts import Hosts

FAULTS: dict[str, Callable[[Hosts, int], None]] = {
    "read_only": lambda hosts, nr: hosts[nr].storage.set_fault(StorageFault.READ_ONLY),
    "hangs": lambda hosts, nr: hosts[nr].storage.set_fault(StorageFault.HANGS),
    "stopped": lambda hosts, nr: hosts[nr].pause(),
    "large_packets": lambda hosts, nr: hosts[nr].drop_large_packets(),
    "powered_off": lambda hosts, nr: hosts[nr].power_off(),
}
ALL = [(fault, role) for fault in FAULTS for role in ("follower", "leader") if fault != "hangs" or can_hang()]


@soak
@pytest.mark.slow
def test_the_healthy_hosts_continue(make_hosts: Callable[..., Hosts], scenarios: Scenarios):
    cases = budget([("read_only", "follower")], ALL)
    scenarios({f"{fault}_{role}": partial(go_on, make_hosts(f"{fault}_{role}"), fault, role) for fault, role in cases})


def go_on(hosts: Hosts, fault: str, role: str) -> None:
    leader, follower, healthy = hosts.start()
    sick = leader if role == "leader" else follower
    for mount in hosts.mounts.values():
        (mount.directory / ".scoutfs/mount_options/evict_timeout_ms").write_text("9000\n")
    with (hosts.mounts[sick].directory / "file").open("wb", buffering=0) as file:
        file.write(b"synced")
        os.fsync(file.fileno())
    (hosts.mounts[sick].directory / "unsynced").mkdir()
    FAULTS[fault](hosts, sick)
    directory = hosts.mounts[healthy].directory
    script = f"echo new >{directory}/new && sync {directory}/new && cat {directory}/file"
    assert hosts.clusters[healthy].run("sh", "-c", script, timeout=120).stdout == "synced"
    # after a commit just before the fault, a mount without storage may still release its locks
    may_stay = (directory / "unsynced").exists()
    assert set(hosts.fenced()) in ([{sick}, set()] if may_stay else [{sick}]), f"{fault} on a {role}"
    logs = "".join(hosts.log_file(nr).read_text() for nr in hosts.mounts)
    assert not re.findall(r".*(?:umount -f|confirm-dead).*", logs), "the cluster recovers without an administrator"


def test_a_transient_read_error_leaves_no_trace(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("h", 1, 1)
    writer, reader = (hosts.mounts[nr] for nr in hosts.start())
    contents = os.urandom(1 << 20)
    for name in ("open", "closed"):
        (writer.directory / name).mkdir()
        (writer.directory / name / "file").write_bytes(contents)
    with (reader.directory / "open/file").open("rb", buffering=0) as file:
        hosts[1].storage.set_fault(StorageFault.FAILS)
        for request in (partial(os.pread, file.fileno(), 4096, 0), (reader.directory / "closed/file").read_bytes):
            with pytest.raises(OSError, match=os.strerror(errno.EIO)):
                request()
        hosts[1].storage.set_fault(None)
        assert file.read() == contents
    assert (reader.directory / "closed/file").read_bytes() == contents

    def problems() -> list[str]:
        found = json.loads(hosts.scoutfs(1, "status", "--json").stdout)["problems"]
        return [problem["text"] for problem in found if "has the only quorum slot" not in problem["text"]]

    wait_until(lambda: not problems(), "a status without other problems than the single slot")
    assert hosts.fenced() == []
