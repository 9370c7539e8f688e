"""The claims of docs/how-to/proxmox.md, checked on separate hosts that share one device, with the page's mount options.

Proxmox itself does not run.  The commands are those of its directory storage (pve-storage 9.1) and of its containers,
and the disk options are the defaults of qemu-server 9.2.  Proxmox patches QEMU to take no image locks, so the guests
here run with `locking=off`.
"""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

from scoutfs.errors import ScoutfsError
from scoutfs.host.waiting import within
from tests.apps.application import Failed
from tests.mounted.cluster import in_mount_namespace, is_running, wait_until
from tests.mounted.hosts import Hosts, hosts_in

NAME = "proxmox"
PACKAGES = ("e2fsprogs", "qemu-system-x86", "qemu-utils")

_PAGE = Path(__file__).parents[2] / "docs/how-to" / f"{NAME}.md"
_TIMEOUT = 240.0
_STATFS_TIMEOUT = 2.0
"""Seconds after which Proxmox gives up on statfs(2), and shows the storage as inactive."""
_MIB = 1 << 20

_DISK = "images/100/vm-100-disk-0.qcow2"
_TEMPLATE = "images/100/base-100-disk-0.qcow2"
_FULL_CLONE = "images/101/vm-101-disk-0.qcow2"
_LINKED_CLONE = "images/102/vm-102-disk-0.qcow2"
_PREALLOCATED = "images/103/vm-103-disk-0.raw"
_CONTAINER_DISK = "images/104/vm-104-disk-0.raw"
_OFFSETS = range(0, 32_000 * _MIB, 320 * _MIB)
"""Offsets in bytes of the 100 scattered clusters that hold data in `_DISK`."""


def follow_the_page(*, has_intent_log: bool = True) -> int:
    """Run all steps, and return their number.  Raises Failed at the first difference; the logs then stay."""
    (options,) = re.findall(r"^    /dev/\S+ \S+ scoutfs (\S+) 0 0$", _PAGE.read_text(), re.MULTILINE)
    steps = (_thin_image, _snapshot, _template, _clones, _preallocation, _container_disk, _fence, _failover)
    directory = Path(tempfile.mkdtemp(prefix="scoutfs-proxmox.")).resolve()
    try:
        with hosts_in(directory, options=options.split(","), devices=1, has_intent_log=has_intent_log) as hosts:
            _leader, a, b = (_Host(hosts, nr) for nr in hosts.start())
            for step in steps:
                step(a, b)
            hosts.clusters[a.nr].umount_all([a.mount, b.mount], _TIMEOUT)
            hosts.clusters[a.nr].run("fsck.scoutfs", "-n", *map(str, hosts.images), timeout=_TIMEOUT)
    except (AssertionError, ScoutfsError, OSError, subprocess.TimeoutExpired) as error:
        raise Failed(f"{error!r}; logs: {directory}") from error
    shutil.rmtree(directory)
    return len(steps)


class _Host:
    """A host whose commands run in the volume's root directory.  Methods raise AssertionError if a command fails."""

    def __init__(self, hosts: Hosts, nr: int) -> None:
        self.hosts = hosts
        self.nr = nr
        self.mount = hosts.mounts[nr]
        self._commands = hosts.clusters[nr]

    def run(self, command: str, *, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a shell command."""
        in_root = ("env", "-C", str(self.mount.directory))
        return self._commands.run(*in_root, "sh", "-ec", command, timeout=_TIMEOUT, check=check)

    def create(self, image: str, arguments: str, size: str = "") -> None:
        """Create an image and its directory; `arguments` go to `qemu-img create`."""
        self.run(f"mkdir -p {os.path.dirname(image)}; qemu-img create {arguments} {image} {size}")

    def usage(self, image: str) -> int:
        """Return the bytes that an image occupies according to `qemu-img info`, after checking that `du` agrees."""
        used = json.loads(self.run(f"qemu-img info --output=json {image}").stdout)["actual-size"]
        by_du = int(self.run(f"du --block-size=1 {image}").stdout.split()[0])
        assert used == by_du, f"{image} occupies {used} bytes, but du shows {by_du}"
        return int(used)

    def guest_io(self, image: str, verb: str, pattern: int) -> list[str]:
        """Return a command that reads or writes the clusters at `_OFFSETS`, and fails unless they hold that byte."""
        requests = [word for offset in _OFFSETS for word in ("-c", f"{verb} -q -P {pattern} {offset} 64k")]
        return ["qemu-io", "--cache=none", "--aio=io_uring", *requests, "--image-opts", self._image_options(image)]

    def write(self, image: str, pattern: int) -> None:
        """Fill the clusters at `_OFFSETS` with a byte."""
        self._commands.run(*self.guest_io(image, "write", pattern), timeout=_TIMEOUT)

    def verify(self, image: str, pattern: int) -> None:
        """Check that an image is consistent, and that the clusters at `_OFFSETS` are filled with a byte."""
        self._commands.run(*self.guest_io(image, "read", pattern), timeout=_TIMEOUT)
        self.run(f"qemu-img check {image}")

    def start_guest(self, image: str) -> int:
        """Start a virtual machine whose processor is stopped, and return its PID once it has opened the image."""
        pid_file = self.hosts[self.nr].directory / f"{Path(image).stem}.pid"
        machine = f"qemu-system-x86_64 -S -nodefaults -display none -m 8 -daemonize -pidfile {pid_file}"
        self.run(f"{machine} -drive if=virtio,cache=none,aio=io_uring,{self._image_options(image)}")
        return int(pid_file.read_text())

    def in_container(self, script: str) -> list[str]:
        """Return a command that mounts `_CONTAINER_DISK` in its own mount namespace, and runs a shell script there."""
        root = self.hosts[self.nr].directory / "container"
        root.mkdir(exist_ok=True)
        lines = (
            "set -e",
            f"device=$(losetup --show -f {self.mount.directory / _CONTAINER_DISK})",
            # Linux defers the detach until the filesystem is unmounted, which happens when the script ends.
            f"mount -t ext4 $device {root} || {{ losetup -d $device; exit 1; }}",
            "losetup -d $device",
            f"cd {root}",
            script,
        )
        return in_mount_namespace(self.hosts.directory, "\n".join(lines))

    def run_container(self, script: str, *, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a shell script in the root directory of the container's disk."""
        return self._commands.run(*self.in_container(script), timeout=_TIMEOUT, check=check)

    def start(self, command: list[str]) -> subprocess.Popen[str]:
        """Start a command in the background; it ends with the host."""
        return self._commands.start(*command)

    def _image_options(self, image: str) -> str:
        return f"driver=qcow2,file.filename={self.mount.directory / image},file.locking=off"


def _thin_image(a: _Host, b: _Host) -> None:
    """Check that an image of 32 GiB occupies only its tables, 5 MiB, and the clusters that were written, 6.25 MiB."""
    a.create(_DISK, "-o preallocation=metadata -f qcow2", "32G")
    a.write(_DISK, 1)
    b.verify(_DISK, 1)
    used = b.usage(_DISK)
    assert 6 * _MIB < used < 12 * _MIB, f"the thin image occupies {used} bytes"


def _snapshot(a: _Host, b: _Host) -> None:
    """Take an internal snapshot, roll back to it on another host, and delete it."""
    a.run(f"qemu-img snapshot -c before {_DISK}")
    a.write(_DISK, 2)
    b.verify(_DISK, 2)
    b.run(f"qemu-img snapshot -a before {_DISK}")
    a.run(f"qemu-img snapshot -d before {_DISK}")
    a.verify(_DISK, 1)
    assert not b.run(f"qemu-img snapshot -l {_DISK}").stdout, "the deleted snapshot is still listed"


def _template(a: _Host, b: _Host) -> None:
    """Turn the image into a template, which cannot be made immutable."""
    a.run(f"mv {_DISK} {_TEMPLATE}; chmod 444 {_TEMPLATE}")
    refusal = a.run(f"LC_ALL=C chattr +i {_TEMPLATE}", check=False).stderr
    assert "Operation not supported" in refusal, f"chattr printed {refusal!r}"
    b.verify(_TEMPLATE, 1)


def _clones(a: _Host, b: _Host) -> None:
    """Make a full and a linked clone, and check that writes to them on another host leave the template unchanged."""
    a.create(_FULL_CLONE, "-o preallocation=metadata -f qcow2", "32G")
    # Proxmox has its own filter, zeroinit, in place of --target-is-zero.
    a.run(f"qemu-img convert -n --target-is-zero -f qcow2 -O qcow2 {_TEMPLATE} {_FULL_CLONE}")
    backing = f"-F qcow2 -b ../{_TEMPLATE.removeprefix('images/')}"
    a.create(_LINKED_CLONE, f"{backing} -f qcow2 -o extended_l2=on,cluster_size=128k,preallocation=metadata")
    for clone in _FULL_CLONE, _LINKED_CLONE:
        b.verify(clone, 1)
        b.write(clone, 3)
        a.verify(clone, 3)
    a.verify(_TEMPLATE, 1)
    groups = {(a.mount.directory / image).stat().st_ino // 1024 for image in (_TEMPLATE, _FULL_CLONE, _LINKED_CLONE)}
    assert len(groups) == 3, "two images share a cluster lock"


def _preallocation(a: _Host, b: _Host) -> None:
    """Check that space from fallocate(2) counts toward the size of an image, written or not."""
    a.create(_PREALLOCATED, "-o preallocation=falloc -f raw", "1G")
    a.run(f"qemu-io -f raw -c 'write 0 1M' {_PREALLOCATED}")
    used = b.usage(_PREALLOCATED)
    assert used == 1024 * _MIB, f"the preallocated image occupies {used} bytes"


def _container_disk(a: _Host, b: _Host) -> None:
    """Format the disk of a container, and mount it on one host after the other."""
    a.create(_CONTAINER_DISK, "-o preallocation=off -f raw", "256M")
    a.run(f"mkfs.ext4 -O mmp -E root_owner=100000:100000 {_CONTAINER_DISK}")
    a.run_container(f"cp {shlex.quote(str(_PAGE))} file")
    assert b.run_container("cat file").stdout == _PAGE.read_text(), "the container's file differs on the other host"


def _fence(a: _Host, b: _Host) -> None:
    """Fence host `a` while it runs a virtual machine and a container, and check that it rejoins without them."""
    guest = a.start_guest(_FULL_CLONE)
    healthy_guest = b.start_guest(_LINKED_CLONE)
    started = a.hosts.directory / "container-started"
    container = a.start(a.in_container(f"echo synced >note; sync note .; touch {started}; exec sleep infinity"))
    wait_until(started.exists, "the start of the container", _TIMEOUT)
    # The multiple mount protection of ext4 sees that a block of the disk keeps changing.
    second = b.run_container("true", check=False)
    assert second.returncode, "two hosts have mounted the disk of the container"

    rid = a.mount.rid
    a.hosts[a.nr].freeze()
    try:
        note = b.run_container("cat note").stdout
    finally:
        # The hosts cannot be removed while a loop device waits for the frozen mount.
        a.hosts[a.nr].resume()
    assert note == "synced\n", f"the container's file holds {note!r} after the fence"
    assert a.hosts.fenced() == [a.nr], f"the hosts {a.hosts.fenced()} were fenced"

    wait_until(lambda: not is_running(guest), "the end of the fenced virtual machine", _TIMEOUT)
    wait_until(lambda: "look for a loop device" in a.mount.log(), "the message about the container", _TIMEOUT)
    assert container.poll() is None, "the container has ended"
    assert a.mount.rid == rid, "the node has rejoined although the container is running"
    container.kill()
    wait_until(lambda: a.mount.has_rejoined(rid), "the rejoin", _TIMEOUT)
    assert is_running(healthy_guest), "the virtual machine of the healthy host has ended"
    os.kill(healthy_guest, signal.SIGTERM)
    wait_until(lambda: not is_running(healthy_guest), "the end of the other virtual machine", _TIMEOUT)
    a.verify(_FULL_CLONE, 3)
    a.run(f"e2fsck -fn {_CONTAINER_DISK}")


def _failover(a: _Host, b: _Host) -> None:
    """Cut the leader's power, and call statfs(2) on both other hosts until a guest's writes have completed."""
    a.hosts.await_leader(*a.hosts.mounts, timeout=_TIMEOUT)
    (leader,) = set(a.hosts.mounts) - {a.nr, b.nr}
    assert a.hosts.mounts[leader].is_leader, "the leader has changed without a fault"
    # The leader takes the lock of the image, so that the writes cannot complete before it is fenced.
    _Host(a.hosts, leader).write(_FULL_CLONE, 4)
    a.hosts[leader].power_off()
    writer = a.start(a.guest_io(_FULL_CLONE, "write", 5))

    def has_written() -> bool:
        for host in a, b:
            _check_statfs(host.mount.directory)
        return writer.poll() is not None

    wait_until(has_written, "the end of the failover", _TIMEOUT)
    assert writer.returncode == 0, f"the guest has an I/O error: {writer.communicate()}"
    assert leader in a.hosts.fenced(), "the writes completed without a fence"
    b.verify(_FULL_CLONE, 5)


def _check_statfs(directory: Path) -> None:
    """Raise AssertionError unless statfs(2) reports a size in time.  `wait_until` would retry after an OSError."""
    try:
        blocks = within(_STATFS_TIMEOUT, lambda: str(os.statvfs(directory).f_blocks))
    except (OSError, ScoutfsError) as error:
        raise AssertionError(f"statfs of {directory} failed during the failover: {error!r}") from error
    assert int(blocks), f"statfs of {directory} reported no blocks during the failover"
