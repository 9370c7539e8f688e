"""Fencing on Debian's targetcli and tgt as they are installed, and on Linux's NVMe target.

`make test-hosts` runs these scenarios, and CI does not.  Each one begins and ends with a device without keys.
"""

import contextlib
import os
import re
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.hosts.cluster import GuideSteps, empty_directory, on_all
from tests.hosts.guests import STEP_TIMEOUT, EmulatedGuest, Guest, eventually, make_networks

pytestmark = pytest.mark.timeout(1800)

SLOTS = "-Q 0,10.0.0.1,23450 -Q 1,10.0.0.2,23450 -Q 2,10.0.0.3,23450"


def prepare(name: str) -> tuple[Path, Path, Path]:
    """Return the disk of the guests, a new directory for their files, and an empty file in it for a shared device."""
    work = Path(os.environ["SCOUTFS_HOSTS_DIR"])
    make_networks()
    directory = empty_directory(work / name)
    with (directory / "storage.img").open("wb") as storage:
        storage.truncate(160 << 30)
    return work / "disk.img", directory, directory / "storage.img"


def verdict(result: tuple[int, str]) -> tuple[int, str]:
    """Print the output of a command, and return its status with its last line."""
    status, output = result
    print(f"\n{output.splitlines()[-1]}")
    return status, output.splitlines()[-1]


def interrupted_check(check: str, has_key: str) -> str:
    """Return a script that presses Ctrl-C for a check that has registered its key, and prints its exit status."""
    return f"set -m; {check} & until {has_key}; do sleep 0.1; done; kill -INT $!; wait $! || echo status $?"


# -- iSCSI -------------------------------------------------------------------------------------------------------------

DOMAIN = "iqn.2026-01.org.example"
"""Start of all iSCSI names.  targetcli rejects the shorter one with which the guests boot."""

TARGET = f"{DOMAIN}:storage"
LUN = "/dev/lun"
"""Link to the shared device, whose name and number depend on the target."""

CHECK = f"scoutfs check-fencing {LUN}"
RESERVATIONS = "/etc/rtslib-fb-target/pr"
START_DBUS = "[ -e /run/dbus/system_bus_socket ] || { mkdir -p /run/dbus; dbus-daemon --system --fork; }"
"""Command that starts the system bus, which targetcli needs and the guests boot without."""


class IscsiSite:
    """A storage server and two hosts."""

    def __init__(self) -> None:
        image, directory, storage = prepare("iscsi")
        self.server, *self.hosts = (
            Guest(
                f"host{n}", n, image, directory, ["mem=1G", f"systemd.hostname=host{n}", f"systemd.machine_id={n:032}"]
            )
            for n in (7, 5, 6)
        )
        self._storage = storage
        self.power_on_server()
        for host in self.hosts:
            host.power_on()

    def power_on_server(self) -> None:
        """Start the server, after cutting its power if it is running."""
        self.server.power_on(f"ubd1={self._storage}")

    def log_in(self, lun: int) -> None:
        """Connect both hosts, as in the guide, to a LUN of the target that the server runs."""
        login = GuideSteps.read().login.replace("10.1.0.8", "10.1.0.7")
        device = f"/dev/disk/by-path/ip-10.1.0.7:3260-iscsi-{TARGET}-lun-{lun}"
        on_all(self.hosts, lambda host: host.run(f"{login}\nudevadm wait {device}; ln -sf {device} {LUN}"))

    def log_out(self) -> None:
        """Undo `log_in`."""
        on_all(
            self.hosts, lambda host: host.run(f"iscsiadm -m node --logout; udevadm wait --removed $(readlink {LUN})")
        )

    def check_on_both(self) -> list[tuple[int, str]]:
        """Run check-fencing on both hosts at the same time, and return the statuses and verdicts."""
        return on_all(self.hosts, lambda host: verdict(host.attempt(CHECK)))

    def has_no_keys(self) -> bool:
        """Return True if sg_persist lists no key."""
        return "NO registered" in self.hosts[0].run(f"sg_turs -n 3 {LUN} || true; sg_persist -nk {LUN}")

    def refuses_reservations(self, causes: Sequence[str]) -> None:
        """Check that all commands name the causes for which the device cannot fence, and that they leave no key."""
        first = self.hosts[0]
        for status, text in (*(verdict(host.attempt(CHECK)) for host in self.hosts), *self.check_on_both()):
            assert status == 2
            assert [cause for cause in causes if cause not in text] == []
            assert "initiator name" not in text
        assert self.has_no_keys()

        status, text = verdict(first.attempt(f"mkfs.scoutfs -f {SLOTS} {LUN}"))
        assert (status, text.startswith("Fencing is not built in"), causes[0] in text) == (0, True, True)
        assert self.has_no_keys()
        status, text = verdict(first.attempt(f"scoutfs change-fencing reservations {LUN}"))
        assert (status, causes[0] in text) == (1, True)
        assert self.has_no_keys()
        first.run(f"wipefs -aq {LUN}")


@pytest.fixture(scope="class")
def site() -> Iterator[IscsiSite]:
    site = IscsiSite()
    try:
        rename = f"echo InitiatorName={DOMAIN}:$HOSTNAME >/etc/iscsi/initiatorname.iscsi; systemctl try-restart iscsid"
        on_all(site.hosts, lambda host: host.run(f"dpkg -i /packages/*.deb; {rename}"))
        yield site
    finally:
        for guest in (site.server, *site.hosts):
            guest.power_off()


@contextlib.contextmanager
def exported(site: IscsiSite, recipe: str, disk: str) -> Iterator[None]:
    """Export a disk of the server with commands like those of the guide, and log in."""
    # what systemd starts at boot on a host that masks and disables nothing
    site.server.run(
        "systemctl unmask modprobe@configfs.service sys-kernel-config.mount; systemctl enable --now rtslib-fb-targetctl"
    )
    site.server.run(START_DBUS)
    names = " ".join(f"{DOMAIN}:{host}" for host in site.hosts)
    recipe = recipe.replace("NAME1 NAME2 NAME3", names).replace("/dev/disk/by-id/DISK", disk)
    site.server.run(f"{recipe}\nsync")
    site.log_in(lun=0)
    try:
        yield
    finally:
        site.hosts[0].run(f"wipefs -aq {LUN}")
        site.log_out()
        site.server.run(f"{START_DBUS}; targetcli clearconfig confirm=True; rm -r {RESERVATIONS}")


@pytest.fixture
def targetcli(site: IscsiSite) -> Iterator[IscsiSite]:
    """Set the target up with the commands of the guide."""
    with exported(site, GuideSteps.read().target, "/dev/ubdb"):
        yield site


@pytest.fixture
def disk_with_a_slow_path(site: IscsiSite) -> Iterator[str]:
    """Return a disk of the server with two path groups.  The second one goes through the mapping "slow"."""
    groups = " ".join(f"round-robin 0 1 1 /dev/mapper/{path} 1" for path in ("fast", "slow"))
    site.server.run(
        # a flush would hang on the slow path too, and so hold up the writes on the other one
        "echo 'write through' >/sys/block/ubdb/queue/write_cache; size=$(blockdev --getsz /dev/ubdb)\n"
        'for path in fast slow; do dmsetup create $path --table "0 $size linear /dev/ubdb 0"; done\n'
        f'dmsetup create disk --table "0 $size multipath 2 queue_mode bio 0 2 1 {groups}"'
    )
    yield "/dev/mapper/disk"
    site.server.run("dmsetup remove --retry disk fast slow")


@pytest.fixture
def tgt(site: IscsiSite) -> Iterator[IscsiSite]:
    commands = [
        f"--op new --mode target --targetname {TARGET}",
        "--op new --mode logicalunit --lun 1 --backing-store /dev/ubdb",
        "--op bind --mode target --initiator-address ALL",
    ]
    site.server.run("systemctl start tgt")
    site.server.run("\n".join(f"tgtadm --lld iscsi --tid 1 {command}" for command in commands))
    site.log_in(lun=1)
    yield site
    site.log_out()
    site.server.run("systemctl stop tgt")


class TestIscsi:
    """The class ends the guests before those of NVMe start."""

    @pytest.mark.parametrize("is_power_cut", [False, True], ids=["shutdown", "power_cut"])
    def test_targetcli_keeps_keys_across_a_restart(self, targetcli: IscsiSite, is_power_cut: bool) -> None:
        first, second = targetcli.hosts
        first.run("rm -f /run/enter; mkfifo /run/enter")
        with first.start(f"{CHECK} --restart <>/run/enter") as check:
            second.run(CHECK)
            if not is_power_cut:
                targetcli.server.start("systemctl poweroff").close()
                eventually("the server has shut down", lambda: not targetcli.server.is_on)
            targetcli.power_on_server()
            targetcli.server.run("until systemctl -q is-active rtslib-fb-targetctl; do sleep 1; done")
            first.run("echo >/run/enter")
            check.settimeout(STEP_TIMEOUT)
            output = check.makefile().read()
        assert output.strip().endswith("exit status 0"), output
        assert "The keys have survived a restart" in output
        assert targetcli.has_no_keys()
        # a host reads the type of the backstore only when it logs in
        targetcli.log_out()
        targetcli.log_in(lun=0)
        assert [status for status, _ in targetcli.check_on_both()] == [0, 0]

    @pytest.mark.parametrize(
        ("edits", "status", "survivor"),
        [
            ({}, 0, "new"),
            ({"=false": "=true"}, 4, "new"),
            ({"fileio": "block", " write_back=false": "", "alias=0": "alias=1"}, 4, "old"),
        ],
        ids=["guide", "write_back", "block"],
    )
    def test_targetcli_with_a_write_that_hangs_in_its_disk(
        self, site: IscsiSite, disk_with_a_slow_path: str, edits: dict[str, str], status: int, survivor: str
    ) -> None:
        server, (fenced, fencer) = site.server, site.hosts
        recipe = GuideSteps.read().target
        for old, new in edits.items():
            recipe = recipe.replace(old, new)
        persist = f"sg_turs -n 3 {LUN} || true; sg_persist -no -d {LUN}"
        write = f"dd of={LUN} bs=4K seek=99999 conv=sync,fsync oflag=direct status=none"
        read = "dd bs=4K skip=99999 count=1 status=none"
        read_disk = f"{read} if=/dev/ubdb iflag=direct"
        with exported(site, recipe, disk_with_a_slow_path):
            assert [found for found, _ in site.check_on_both()] == [status, status]
            fencer.run(f"udevadm settle; {persist} --register -S 1; {persist} --reserve -K 1 -T 7")
            fenced.run(f"udevadm settle; {persist} --register -S 2")
            # udev probes a device after sg_persist has closed it, and that read must not hang in place of the write
            on_all(site.hosts, lambda host: host.run("udevadm settle"))
            server.run("udevadm settle; dmsetup suspend --nolockfs slow; dmsetup message disk 0 switch_group 2")
            with fenced.start(f"echo old | {write}") as hung:
                inflight = f"/sys/block/$(basename $(realpath {disk_with_a_slow_path}))/inflight"
                server.run(f"until read -r _ writes <{inflight}; ((writes)); do sleep 0.2; done")
                server.run("dmsetup message disk 0 switch_group 1")
                with fencer.start(f"{persist} --preempt -K 1 -S 2 -T 7; echo new | {write}") as later:
                    # in the page cache with fileio, or on the disk with block
                    arrived = f"({read} if={disk_with_a_slow_path}; {read_disk}) | grep -qa new"
                    server.run(f"until {arrived}; do sleep 0.2; done; dmsetup resume slow")
                    for connection in (hung, later):
                        connection.settimeout(STEP_TIMEOUT)
                    hung.makefile().read()
                    assert later.makefile().read().strip().endswith("exit status 0")
            found = server.run(f"{read_disk} | head -c 3")
            fencer.run(f"{persist} --clear -K 1; {write} if=/dev/zero count=1")
        assert found == survivor

    def test_targetcli_fences_once_its_directory_exists(self, targetcli: IscsiSite) -> None:
        first = targetcli.hosts[0]
        targetcli.server.run(f"rmdir {RESERVATIONS}")
        targetcli.refuses_reservations([RESERVATIONS, "logical unit communication failure"])

        targetcli.server.run(f"mkdir {RESERVATIONS}")
        assert [status for status, _ in targetcli.check_on_both()] == [0, 0]
        assert targetcli.has_no_keys()
        assert first.run(interrupted_check(CHECK, f"sg_persist -nk {LUN} | grep -q 0x534354")).endswith("status 130")
        assert targetcli.has_no_keys()
        assert verdict(first.attempt(f"mkfs.scoutfs -f {SLOTS} {LUN}"))[1].startswith("Fencing is built in")
        assert targetcli.has_no_keys()

    def test_tgt_cannot_fence(self, tgt: IscsiSite) -> None:
        tgt.refuses_reservations(["lacks PREEMPT AND ABORT", "lacks APTPL", "invalid field in CDB"])


# -- NVMe --------------------------------------------------------------------------------------------------------------


class NvmeSite:
    """One guest with the target and all hosts, which are numbered from 1; see guest/usr/local/sbin/guest-nvme."""

    def __init__(self) -> None:
        image, directory, storage = prepare("nvme-guest")
        self.guest = EmulatedGuest("nvme", 9, image, directory, image.with_name("nvme"), storage)
        self.guest.power_on()

    def attempt(self, host: int, command: str) -> tuple[int, str]:
        """Run a command on a host, with DEVICE for its device, and return its exit status and output."""
        return self.guest.attempt(f"guest-on {host} {command.replace('DEVICE', f'/dev/host{host}')}")

    def run(self, host: int, command: str) -> str:
        """Run such a command that must succeed, and return its output."""
        status, output = self.attempt(host, command)
        assert status == 0, f"host {host}: {command}: status {status}: {output}"
        return output

    def at_once(self, *commands: tuple[int, str]) -> list[tuple[int, str]]:
        """Run commands on several hosts at the same time, and return their statuses and verdicts."""
        with ThreadPoolExecutor() as pool:
            return list(pool.map(lambda command: verdict(self.attempt(*command)), commands))

    def registered(self) -> set[int]:
        """Return the keys as nvme-cli lists them."""
        report = self.run(1, "nvme resv-report --eds --numd=1023 DEVICE")
        return {int(key, 16) for key in re.findall(r"rkey *: *(\w+)", report)}

    def mount(self, host: int, options: str = "") -> None:
        """Mount the volume as a member."""
        self.run(host, f"mount.scoutfs -o quorum_slot_nr=auto{options} DEVICE /mnt/{host}")

    def rid(self, host: int) -> int:
        """Return the rid of the node of a host."""
        return int(self.guest.run(f"cat /mnt/{host}/.scoutfs/rid"), 16)

    def crash(self, host: int) -> None:
        """End all processes of a host at once."""
        self.guest.run(
            f"while pids=$(ip netns pids host{host}); [[ $pids ]]; do kill -KILL $pids || true; sleep 0.1; done\n"
            f"umount -il /mnt/{host} || true"
        )


@pytest.fixture(scope="module")
def nvme_site() -> Iterator[NvmeSite]:
    site = NvmeSite()
    yield site
    site.guest.power_off()


@pytest.fixture
def nvme(nvme_site: NvmeSite) -> Iterator[NvmeSite]:
    yield nvme_site
    for host in (1, 2, 3, 4):
        nvme_site.crash(host)
    nvme_site.guest.run(
        "for port in 1 2 3; do ip link set port$port up; done\n"
        "nvme resv-register --nrkey=1 /dev/host1 || nvme resv-register --nrkey=1 --rrega=2 --iekey /dev/host1\n"
        "nvme resv-release --crkey=1 --rrela=1 /dev/host1\n"
        "dd if=/dev/zero of=/dev/host1 bs=1M count=1 oflag=direct"
    )


def test_nvme_check_fencing(nvme: NvmeSite) -> None:
    """Linux's target fences, and keeps no keys across a restart."""
    check = "scoutfs check-fencing DEVICE"
    for status, text in nvme.at_once((1, check), (2, check)):
        assert (status, "(PTPL)" in text) == (3, True)
    assert nvme.registered() == set()

    script = interrupted_check(
        "scoutfs check-fencing /dev/host1", "nvme resv-report --eds /dev/host1 | grep -q 'regctl *: 1'"
    )
    assert nvme.guest.run(script).endswith("status 130")
    assert nvme.registered() == set()


def test_nvme_check_fencing_through_two_paths(nvme: NvmeSite) -> None:
    table = "0 $(blockdev --getsz /dev/host1) multipath 0 0 1 1 round-robin 0 2 1 /dev/host1 1 /dev/host4 1"
    nvme.guest.run(f'dmsetup create --noudevsync both --table "{table}"')
    try:
        results = nvme.at_once((1, "scoutfs check-fencing /dev/dm-0"), (2, "scoutfs check-fencing DEVICE"))
    finally:
        nvme.guest.run("dmsetup remove --noudevsync both")
    assert ([status for status, _ in results], nvme.registered()) == ([3, 3], set())


@pytest.mark.parametrize("owner", [1, 2], ids=["own_key", "other_key"])
def test_nvme_advice_removes_a_foreign_reservation(nvme: NvmeSite, owner: int) -> None:
    nvme.run(owner, "nvme resv-register --nrkey=9 DEVICE")
    nvme.run(owner, "nvme resv-acquire --crkey=9 --rtype=1 DEVICE")
    status, text = verdict(nvme.attempt(1, "scoutfs check-fencing DEVICE"))
    assert status == 1
    show, register, clear = re.findall(r"'(nvme [^']*)'", text)
    assert re.search(r"rkey *: 9\b", nvme.run(1, show))
    if owner == 1:
        register += re.findall(r"if this host has a key, add( [^)]*)", text)[0]
    nvme.run(1, register)
    nvme.run(1, clear)
    assert nvme.registered() == set()


def test_nvme_frozen_leader_is_fenced_and_rejoins(nvme: NvmeSite) -> None:
    guest, hosts = nvme.guest, (1, 2, 3)
    assert verdict(nvme.attempt(1, f"mkfs.scoutfs -f {SLOTS} DEVICE"))[1].startswith("Fencing is built in")
    assert nvme.registered() == set()
    for host in hosts:
        nvme.mount(host)
    for host in hosts:
        guest.run(f"echo text >/mnt/{host}/file{host}; sync /mnt/{host}/file{host}")
    assert nvme.registered() == set(map(nvme.rid, hosts))

    (leader,) = (host for host in hosts if guest.run(f"cat /mnt/{host}/.scoutfs/quorum/is_leader") == "1")
    others = [host for host in hosts if host != leader]
    guest.run(f"kill -STOP $(ip netns pids host{leader}); ip link set port{leader} down")
    assert guest.run(f"cd /mnt/{others[0]}; touch after; sync after; cat file?").split() == ["text"] * 3
    assert nvme.registered() == set(map(nvme.rid, others))
    assert "Invalid exchange" in nvme.attempt(leader, "dd if=/dev/zero of=DEVICE bs=4K count=1 oflag=direct")[1]

    guest.run(f"ip link set port{leader} up; kill -CONT $(ip netns pids host{leader})")
    eventually("the leader rejoins", lambda: guest.attempt(f"touch /mnt/{leader}/back")[0] == 0)
    guest.run(f"ls /mnt/{others[0]}/back")
    for host in hosts:
        nvme.run(host, f"umount.scoutfs /mnt/{host}")
    nvme.run(1, "fsck.scoutfs -n DEVICE")
    assert nvme.registered() == set()


def test_nvme_clone_with_the_host_id_is_refused(nvme: NvmeSite) -> None:
    nvme.run(1, "mkfs.scoutfs -f -Q 0,10.0.0.1,23450 DEVICE")
    nvme.mount(1, ",wait")
    status, text = verdict(nvme.attempt(4, "mount.scoutfs DEVICE /mnt/4"))
    assert status != 0
    assert re.search(f"host ID [0-9-]* of node {nvme.rid(1):016x} at 10.0.0.1.* /etc/nvme/hostid", text)
    assert nvme.registered() == {nvme.rid(1)}


@pytest.mark.parametrize(
    ("tool", "status"),
    [
        ("fsck.scoutfs -y --offline DEVICE", 1),
        ("scoutfs change-fencing --force reservations DEVICE", 0),
        (f"mkfs.scoutfs -ff {SLOTS} DEVICE", 0),
    ],
    ids=["fsck", "change-fencing", "mkfs"],
)
def test_nvme_tool_works_on_another_host_after_a_crash(nvme: NvmeSite, tool: str, status: int) -> None:
    nvme.run(1, "mkfs.scoutfs -f --metadata-size 64G -Q 0,10.0.0.1,23450 DEVICE")
    nvme.mount(1, ",wait")
    rid = nvme.rid(1)
    nvme.guest.run("echo text >/mnt/1/file; sync /mnt/1/file")
    nvme.crash(1)
    assert nvme.registered() == {rid}
    if tool.startswith("fsck"):
        # something to repair: the superblock of the data part
        nvme.run(1, f"dd if=/dev/zero of=DEVICE bs=4K seek={(64 << 30) // 4096 + 16} count=1 oflag=direct")
    result = nvme.attempt(2, tool)
    assert verdict(result)[0] == status, result
    assert rid not in nvme.registered()
    nvme.run(2, "fsck.scoutfs -n DEVICE")
