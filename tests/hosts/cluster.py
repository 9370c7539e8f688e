"""Three hosts and an iSCSI target, set up with the commands of the guide."""

import contextlib
import itertools
import os
import re
import shutil
import socket
import subprocess
import textwrap
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from scoutfs.storage.creation import single_device_split
from tests.hosts.guests import NETWORKS, Guest, eventually
from tests.mounted.archive import servers

README = Path(__file__).parents[2] / "README.md"
GUIDE = README.parent / "docs/how-to/iscsi-cluster.md"

LUN = "/dev/disk/by-id/LUN"
"""Placeholder for the shared device in both pages."""

KEY = "/etc/scoutfs/key"

_WWNS = tuple(f"6001405{lun:08}{0:017}" for lun in range(3))
"""Names that the target derives from the serial numbers of the devices."""

_PART_SIZE = 64 << 30
"""Size in bytes of each of two LUNs.  A single one is twice as large, which is the least that version 0.3.0 accepts."""


class Layout(NamedTuple):
    """Variant of the guide.  The default is one LUN with one path."""

    multipath: bool = False
    two_luns: bool = False


def on_all[Result](hosts: Iterable[Guest], action: Callable[[Guest], Result]) -> list[Result]:
    """Run an action for several hosts at the same time."""
    with ThreadPoolExecutor() as pool:
        return list(pool.map(action, hosts))


def indented_blocks(text: str) -> list[str]:
    """Return the indented blocks of a document."""
    return [textwrap.dedent(block).strip() for block in re.findall(r"(?<=\n\n)(?: {4,}.*\n)+", text)]


def section(text: str, heading: str) -> str:
    """Return the text between the first such heading of a document and the next heading."""
    return text.partition(f"\n{heading}\n")[2].partition("\n#")[0]


def install_blocks(readme: str) -> list[str]:
    """Return the indented blocks of a README's section "Install"."""
    return indented_blocks(readme.partition("\n## Install\n")[2].partition("\n## ")[0])


class GuideSteps(NamedTuple):
    """Commands and configuration files of the guide, in its order."""

    login: str
    package: str
    check: str
    mkfs: str
    fstab: str
    mount: str
    multipath_conf: str
    target: str

    @classmethod
    def read(cls) -> GuideSteps:
        """Read them from the page."""
        return cls(*indented_blocks(GUIDE.read_text()))


class UpgradeSteps(NamedTuple):
    """Commands for the upgrade of a host, from the guide."""

    unmount: str
    package: str
    mount: str

    @classmethod
    def read(cls) -> UpgradeSteps:
        """Read them from the page."""
        (commands,) = indented_blocks(section(GUIDE.with_name("upgrade.md").read_text(), "## Upgrade the hosts"))
        return cls(*commands.splitlines())


class Writer:
    """Program on a host that writes and syncs files in a directory which all hosts share.

    synced: names of the files whose fsync has returned
    longest_pause: seconds between two of them
    """

    def __init__(self, host: Guest, prefix: str) -> None:
        self.host = host
        self.synced: list[str] = []
        self.errors: list[str] = []
        self.longest_pause = 0.0
        self._connection = host.start(f"echo $BASHPID; exec guest-files write /mnt/shared {prefix}")
        self._connection.settimeout(None)
        self._prefix = prefix
        self._pid = ""
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def goes_on(self) -> None:
        """Wait for a file that was begun after this call."""
        count = len(self.synced)
        eventually(f"{self.host} writes", lambda: len(self.synced) >= count + 2)

    def fails(self) -> None:
        """Wait for an I/O error."""
        eventually(f"{self.host} gets EIO", lambda: any("Input/output error" in error for error in self.errors))

    def stop(self) -> None:
        """End the program, if its host still runs it."""
        if self._reader.is_alive():
            if self.host.is_on:
                self.host.run(f"if grep -qs {self._prefix} /proc/{self._pid}/cmdline; then kill -9 {self._pid}; fi")
            with contextlib.suppress(OSError):
                self._connection.shutdown(socket.SHUT_RDWR)
            self._reader.join()
        self._connection.close()

    def _read(self) -> None:
        last = None
        with contextlib.suppress(OSError), self._connection.makefile() as lines:
            self._pid = lines.readline().strip()
            for line in lines:
                if line.startswith(self._prefix) and line.endswith("\n"):
                    now = time.monotonic()
                    self.longest_pause, last = max(self.longest_pause, now - (last or now)), now
                    self.synced.append(line.strip())
                else:
                    self.errors.append(line.strip())


class Cluster:
    """The guests, whose disks and logs are in `directory`.

    devices: paths on the hosts of the volume's one or two devices, metadata first
    spare: path of an unused device
    layout: layout of the volume that `install` has set up, or None if there is none to reuse
    """

    def __init__(self, image: Path, directory: Path) -> None:
        self._directory = directory
        disks = [f"ubd{number}={directory}/lun{number}.img" for number in (1, 2, 3)]
        self.target = Guest("target", 8, image, directory, ["mem=256M", "init=/usr/local/sbin/guest-target", *disks])
        self.hosts = [
            Guest(
                f"host{n}", n, image, directory, ["mem=1G", f"systemd.hostname=host{n}", f"systemd.machine_id={n:032}"]
            )
            for n in (1, 2, 3)
        ]
        self._fourth = Guest("host4", 4, image, directory, ["mem=1G", "systemd.setenv=NUMBER=4"])
        self.devices: list[str] = []
        self.spare = ""
        self.layout: Layout | None = None
        self._paths = 1
        self._synced: list[str] = []
        self._checked = 0
        self._numbers = itertools.count()

    @property
    def meta(self) -> str:
        """Path of the device with the metadata."""
        return self.devices[0]

    @property
    def data(self) -> str:
        """Path of the device with the file data."""
        return self.devices[-1]

    @property
    def raw_write(self) -> str:
        """Command that writes to a block at the start of the data, which the format does not use."""
        data_offset = single_device_split(2 * _PART_SIZE) if self.data == self.meta else 0
        return f"dd if=/dev/zero of={self.data} bs=4K seek={data_offset // 4096 + 63} count=1 oflag=direct"

    def mount_command(self, options: str, directory: str) -> str:
        """Return a command that mounts the volume without fstab."""
        return f"mount -t scoutfs -o {options}{self._metadata_option()} {self.data} {directory}"

    def connect_storage(self, layout: Layout) -> None:
        """Start all guests with new disks, and log in to the target as in the guide."""
        self.power_off()
        self.layout = None
        self._synced = []
        self._checked = 0
        self._paths = 2 if layout.multipath else 1
        for path in self._directory.glob("*.cow"):
            path.unlink()
        for number in (1, 2, 3):
            with (self._directory / f"lun{number}.img").open("wb") as disk:
                disk.truncate(_PART_SIZE if layout.two_luns else 2 * _PART_SIZE)
        for guest in (self.target, *self.hosts):
            guest.connect(*NETWORKS)
            guest.power_on()
        prefix = "dm-uuid-mpath-3" if layout.multipath else "wwn-0x"
        first, second, self.spare = (f"/dev/disk/by-id/{prefix}{wwn}" for wwn in _WWNS)
        self.devices = [first, second] if layout.two_luns else [first]
        steps = GuideSteps.read()
        login = steps.login
        self.target.run("true")
        if layout.multipath:
            service = "systemctl unmask multipathd.service multipathd.socket; systemctl start multipathd"
            self.run_on_all(f"echo '{steps.multipath_conf}' >/etc/multipath.conf; {service}")
            login += "\n" + login.replace("10.1.0.8", "10.2.0.8").partition("\n")[2]
        self.run_on_all(f"{login}\nudevadm wait {' '.join(self.devices)}")

    def install(self, layout: Layout) -> None:
        """Start all guests with new disks, and follow the guide."""
        self.connect_storage(layout)
        steps = GuideSteps.read()
        self.run_on_all(f"cd /packages; {steps.package}")
        self.check_fencing(steps.check.replace(LUN, " ".join(self.devices)))
        fstab = steps.fstab.replace(LUN, self.data).replace(" 0 0", f"{self._metadata_option()} 0 0")
        self.create_volume(steps.mkfs.replace(LUN, " ".join(self.devices)), fstab, steps.mount)
        self.layout = layout

    def check_fencing(self, command: str) -> None:
        """Run the command on two hosts at the same time, and check its verdict."""
        for output in on_all(self.hosts[:2], lambda host: host.run(command)):
            assert output.splitlines()[-1].startswith("Fencing by reservations works")

    def create_volume(self, mkfs: str, fstab: str, mount: str) -> None:
        """Run `mkfs` on one host, then add the line `fstab` and run `mount` on all."""
        assert self.hosts[0].run(mkfs).splitlines()[-1].startswith("Fencing is built in")
        self.run_on_all(f"echo '{fstab}' >>/etc/fstab; sync; {mount}")
        self.hosts[0].run("mkdir /mnt/shared; scoutfs sync /mnt")

    def create_archive(self, address: str, credentials: str, init: str, check: str) -> None:
        """Follow the last three blocks of a README, with the S3 server at `address`."""
        credentials = credentials.replace("KEY", servers.KEY).replace("SECRET", servers.SECRET)
        self.run_on_all(f"umask 077; mkdir ~root/.aws; echo '{credentials}' >~root/.aws/credentials; sync")
        self.hosts[0].run(init.replace("https://SERVER", f"http://{address}").replace("BUCKET", "bucket"))
        self.run_on_all(f"until {check}; do sleep 1; done")

    def enlarge_first_lun(self, by: int) -> None:
        """Add bytes to the LUN.  The target restarts, because its disks cannot grow while it runs."""
        disk = self._directory / "lun1.img"
        os.truncate(disk, disk.stat().st_size + by)
        self.restart_target(keep_keys=True)

    def power_off(self) -> None:
        """End all guests."""
        for guest in (*self.hosts, self._fourth, self.target):
            guest.power_off()

    def run_on_all(self, script: str) -> list[str]:
        """Run a script on all hosts at the same time."""
        return on_all(self.hosts, lambda host: host.run(script))

    def boot(self, *hosts: Guest) -> None:
        """Power hosts on, and wait until systemd has mounted the volume."""
        for host in hosts:
            host.power_on()
        on_all(hosts, lambda host: host.run("until [ -e /mnt/.scoutfs/rid ]; do sleep 1; done"))

    def copy_disk(self, host: Guest) -> None:
        """Copy the system disk of a running host, for `clone`."""
        host.run("sync -f /")
        host.freeze()
        disks = [self._directory / f"{guest}.cow" for guest in (host, self._fourth)]
        subprocess.run(["cp", "--sparse=always", *disks], check=True)
        host.thaw()

    def power_on_fourth_host(self, *, identity: int = 4, address: int = 4) -> Guest:
        """Start a host without a slot.  It has a new disk, unless `copy_disk` has given it one."""
        names = f"systemd.hostname=host{identity}", f"systemd.machine_id={identity:032}"
        self._fourth.power_on(*names, f"systemd.setenv=CLUSTER_NUMBER={address}")
        return self._fourth

    @contextlib.contextmanager
    def clone(self, *, identity: int, address: int) -> Iterator[Guest]:
        """Boot the copied disk with the initiator name and machine ID of a host number, and the address of another."""
        try:
            yield self.power_on_fourth_host(identity=identity, address=address)
        finally:
            self._fourth.power_off()

    def shut_down(self, host: Guest) -> float:
        """Shut a host down; return the seconds that this took."""
        start = time.monotonic()
        host.start("systemctl poweroff").close()
        eventually(f"{host} has shut down", lambda: not host.is_on)
        return time.monotonic() - start

    def restart_target(self, *, keep_keys: bool, outage: float = 0.0) -> None:
        """Power the target off, and on again after `outage` seconds."""
        self.target.power_off()
        time.sleep(outage)
        self.target.power_on(f"keep_keys={keep_keys:d}")
        self.target.run("true")

    def leader_first(self) -> list[Guest]:
        """Return the hosts, the leader first."""
        hosts = self.hosts

        def leaders() -> list[Guest]:
            found = [host for host in hosts if host.run("echo $(</mnt/.scoutfs/quorum/is_leader)") == "1"]
            return found if len(found) == 1 else []

        (leader,) = eventually("one leader", leaders)
        return [leader, *(host for host in hosts if host is not leader)]

    def rid(self, host: Guest) -> int:
        """Return the rid of the mount of a host."""
        return int(host.run("echo $(</mnt/.scoutfs/rid)"), 16)

    def keys(self, host: Guest) -> list[int]:
        """Return the keys as sg_persist on `host` lists them, once for each path.

        There are none if the devices differ or are not reserved, and if a command has only fetched a unit attention.
        """
        found = []
        for device in self.devices:
            status, text = host.attempt(f"sg_persist -nr {device}; sg_persist -nk {device}")
            is_reserved = status == 0 and "Write Exclusive, all registrants" in text
            found.append(sorted(int(key, 16) for key in re.findall(r"^ +(0x\w+)$", text, re.MULTILINE) if is_reserved))
        return found[0] if found[0] == found[-1] else []

    def has_keys_of(self, hosts: list[Guest]) -> None:
        """Wait until the devices are reserved, and have the keys of these hosts on all paths, and no others."""
        expected = sorted([self.rid(host) for host in hosts] * self._paths)
        eventually(f"keys of {hosts}", lambda: self.keys(hosts[0]) == expected)

    @contextlib.contextmanager
    def writing(self, *hosts: Guest, apart: bool = False) -> Iterator[dict[Guest, Writer]]:
        """Run a writer on each of the hosts, by default on all, and print their longest pauses at the end.

        apart: give each its own subdirectory, so that it need not commit to pass a lock on
        """
        if apart:
            on_all(hosts or self.hosts, lambda host: host.run(f"mkdir -p /mnt/shared/{host}"))
        separator = "/" if apart else "-"
        writers = {host: Writer(host, f"{host}{separator}{next(self._numbers)}w") for host in hosts or self.hosts}
        for writer in writers.values():
            writer.goes_on()
            writer.longest_pause = 0.0
        yield writers
        for writer in writers.values():
            writer.stop()
            self._synced += writer.synced
        pauses = ", ".join(f"{host} {writer.longest_pause:.1f} s" for host, writer in writers.items())
        print(f"\nlongest pauses: {pauses}")

    def check_volume(self) -> None:
        """Run fsck, which needs the volume unmounted, and then check all files that were ever synced."""
        self.run_on_all("umount /mnt")
        self.hosts[0].run(f"fsck.scoutfs -n {' '.join(self.devices)}")
        self.run_on_all("systemctl start /mnt")
        self.check_files(again=True)

    def check_files(self, *, again: bool = False) -> None:
        """Check that every host writes, and reads the files that were synced since the last check, or all `again`."""
        script = f"guest-files check /mnt/shared {' '.join(self._synced[0 if again else self._checked :])}"
        self._checked = len(self._synced)
        assert (
            self.run_on_all(f"{script}; dd if=/dev/zero of=/mnt/$HOSTNAME count=1 conv=fsync status=none") == [""] * 3
        )

    def save_logs(self, name: str) -> None:
        """Copy the journals of the running hosts to the directory."""
        for host in (*self.hosts, self._fourth):
            if host.is_on:
                host.thaw()
                journal = host.attempt("journalctl --no-pager -q -o short-precise -n 3000")[1]
                (self._directory / f"{name}.{host}.journal").write_text(journal)

    def _metadata_option(self) -> str:
        """Return the mount option that a volume on two devices needs, with a comma before it."""
        return "" if self.data == self.meta else f",metadev_path={self.meta}"


def create_key(commands: str, hosts: list[Guest]) -> None:
    """Run a guide's commands on the first host.  The guests have no ssh, so the key is copied from outside."""
    create = "\n".join(line for line in commands.splitlines() if not re.search(r"\b(ssh|scp)\b", line))
    key = hosts[0].run(f"({create}) >/dev/null; cat {KEY}")
    on_all(hosts[1:], lambda host: host.run(f"mkdir -p /etc/scoutfs; (umask 077; echo '{key}' >{KEY})"))


def go_on(writers: dict[Guest, Writer], *, without: Guest | None = None) -> None:
    """Wait until the writers have written again, none of which may have seen an error."""
    for host, writer in writers.items():
        if host is not without:
            writer.goes_on()
            assert writer.errors == []


def empty_directory(path: Path) -> Path:
    """Return `path` as a new directory."""
    shutil.rmtree(path, ignore_errors=True)
    path.mkdir()
    return path
