"""The faults of separate hosts do to devices, packets and processes what they promise."""

import errno
import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from scoutfs.fencing.registration import HostIdentity
from scoutfs.storage.device import Device, DeviceError
from scoutfs.tools.cluster.storage import StorageFault, can_hang
from tests.mounted.cluster import is_running, wait_until
from tests.mounted.hosts import Hosts

AT = 1 << 30
BLOCK = 4096


def errors(path: str) -> tuple[int, int]:
    """Return the error numbers of a read and a write, 0 for success."""
    found = []
    with Device.open(path, writable=True) as device:
        for access in (lambda: device.read(AT, BLOCK), lambda: device.write(AT, bytes(BLOCK))):
            try:
                access()
                found.append(0)
            except DeviceError as error:
                found.append(error.errno)
    return found[0], found[1]


def fence(hosts: Hosts, nr: int) -> None:
    request = {"SCOUTFS_FENCED_REQ_IP": hosts[nr].address, "SCOUTFS_FENCED_REQ_RID": "1", "SCOUTFS_CLUSTER_HOST": "1"}
    subprocess.run([hosts.separate.fence_command], env=hosts.clusters[1].environment | request, check=True, timeout=30)


def test_storage_faults_and_fences_hit_one_host(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("h", 2, fence_daemons=False)
    storage = hosts[0].storage
    for fault, expected in (
        (StorageFault.FAILS, (errno.EIO, errno.EIO)),
        (StorageFault.FAILS_WRITES, (0, errno.EIO)),
        (StorageFault.READ_ONLY, (0, errno.EPERM)),
        (None, (0, 0)),
    ):
        storage.set_fault(fault)
        assert [errors(device) for device in storage.devices] == [expected] * 2, fault
        assert errors(hosts[1].storage.devices[1]) == (0, 0)
    fence(hosts, 0)
    hosts[0].heal()
    assert (errors(storage.devices[0]), hosts[0].faults(), hosts.fenced()) == ((0, errno.EPERM), ["fenced"], [0])
    hosts[0].reboot()
    assert (errors(storage.devices[0]), hosts[0].faults()) == ((0, 0), [])


@pytest.mark.skipif(not can_hang(), reason="needs I/O limits of control groups")
@pytest.mark.parametrize("event", ["nothing", "fence", "power failure"])
def test_a_hung_write_arrives_late_unless_it_is_stopped(make_hosts: Callable[..., Hosts], event: str):
    hosts = make_hosts("h", 2, fence_daemons=False)
    hosts[0].storage.set_fault(StorageFault.HANGS)
    words = ("if=/dev/urandom", f"of={hosts[0].storage.devices[1]}", f"bs={BLOCK}", "count=1", f"seek={AT // BLOCK}")
    writer = hosts.clusters[0].start("dd", *words, "oflag=direct")
    wait_until(lambda: "blkdev_direct_IO" in Path(f"/proc/{writer.pid}/stack").read_text(), "the write")
    with Device.open(hosts[1].storage.devices[1]) as other:
        assert other.read(AT, BLOCK) == bytes(BLOCK)
        if event == "fence":
            fence(hosts, 0)
        elif event == "power failure":
            hosts[0].power_off()
        hosts[0].heal()
        assert (writer.wait(30) == 0) == any(other.read(AT, BLOCK)) == (event == "nothing")


_LISTEN = """
import socket
s = socket.socket(type=socket.SOCK_DGRAM); s.bind(("", 7)); print(flush=True)
while size := len(s.recv(2000)): print(size)
"""
_SEND = """
import socket, sys
for size in 1000, 100, 0: socket.socket(type=socket.SOCK_DGRAM).sendto(bytes(size), (sys.argv[1], 7))
"""


def test_large_packets_are_dropped_until_the_host_is_healed(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("h", 2, fence_daemons=False)
    for change, expected in ((hosts[0].drop_large_packets, ["100"]), (hosts[0].heal, ["1000", "100"])):
        change()
        listener = hosts.clusters[0].start(sys.executable, "-Sc", _LISTEN)
        assert listener.stdout
        listener.stdout.readline()
        hosts.clusters[1].run(sys.executable, "-Sc", _SEND, hosts[0].address)
        assert listener.communicate(timeout=30)[0].split() == expected


def test_a_reboot_ends_all_processes_and_changes_the_boot_id(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("h", 1)
    hosts.start()
    mount = hosts.mounts[0]
    pids = [process.pid for process in hosts[0].processes()]
    assert set(mount.pids.values()) < set(pids)
    hosts[0].freeze()
    hosts[0].reboot()
    assert not any(map(is_running, pids))
    assert not mount.is_mounted()
    assert hosts.clusters[0].links() == ["fenced.lock"]
    (record,) = (hosts[0].state_directory / "mounts").iterdir()
    assert json.loads(record.read_text())["boot_id"] != HostIdentity.current().boot_id
    assert "is dead: recording its STOP" in hosts.mount(0, "wait=30").log()
