"""Mounting and unmounting, on real devices and with the real kernel."""

import contextlib
import errno
import mmap
import os
import signal
import stat
import subprocess
import time
from pathlib import Path

import pytest

from scoutfs.counters import COUNTER_NAMES
from scoutfs.host.mount_table import FUSE_TYPES
from scoutfs.host.waiting import within
from scoutfs.mount.commands import umount
from scoutfs.mount.control.tree import FIRST_INO
from scoutfs.mount.host import syscalls
from tests.mounted.cluster import Cluster, Mount, in_mount_namespace, wait_until, waits_for_answer

FAST = "quorum_heartbeat_timeout_ms=2000"


@pytest.mark.smoke
def test_three_members_from_one_shell_elect_a_leader(cluster: Cluster):
    volume = cluster.volume()
    data_blocks = int(cluster.run("scoutfs", "df", volume.device).stdout.splitlines()[2].split()[2])
    first = cluster.mount(volume, 0, FAST)
    # one of three members cannot lead, but its status is readable
    assert first.status["quorum_slot_nr"] == "0"
    assert first.read("quorum/is_leader") == "0"
    assert first.read("waiting").startswith("waiting for a server for ")
    members = [first, cluster.mount(volume, 1, FAST), cluster.mount(volume, 2, FAST)]
    leader = cluster.await_leader(members)
    assert [mount.is_leader for mount in members].count(True) == 1
    for mount in members:
        wait_until(lambda mount=mount: mount.usable, "a connection to the server")
        assert mount.read("connection").split() == [
            "server",
            volume.slots[members.index(leader)].replace(",", ":"),
            "term",
            str(leader.term),
        ]
        found = os.statvfs(mount.directory)
        assert (found.f_bsize, found.f_namemax) == (4096, 255)
        assert 0 < found.f_bavail == found.f_bfree < found.f_blocks == data_blocks
    assert "server ready" in leader.log()
    cluster.umount_all(members)
    assert cluster.records() == []
    assert cluster.links() == []


def test_the_mount_shows_root_and_hides_the_control_directory(cluster: Cluster):
    mount = cluster.mount(cluster.volume(1, loop=False), 0, "wait=20")
    root = os.stat(mount.directory)
    assert (root.st_ino, stat.S_IMODE(root.st_mode), root.st_nlink, root.st_uid) == (1, 0o755, 2, 0)
    assert abs(root.st_mtime - time.time()) < 600
    assert os.listdir(mount.directory) == []
    control = os.stat(mount.control(""))
    assert (control.st_ino, control.st_uid, stat.S_IMODE(control.st_mode)) == (FIRST_INO, 0, 0o755)
    assert os.listxattr(mount.directory) == []
    with pytest.raises(FileNotFoundError):
        os.stat(mount.directory / "anything")
    with pytest.raises(PermissionError):
        mount.control("new").touch()
    with pytest.raises(OSError) as caught:
        mount.control("").rename(mount.directory / "other")
    assert caught.value.errno in (errno.EPERM, errno.EXDEV)
    (mount.directory / "d").mkdir()
    with pytest.raises(PermissionError):
        (mount.directory / "d").rename(mount.control(""))
    assert os.listdir(mount.directory) == ["d"]
    assert mount.read("errors") == ""


def test_a_read_only_mount_refuses_changes(cluster: Cluster):
    mount = cluster.mount(cluster.volume(1, loop=False), 0, "ro", "wait=20")
    for change in (lambda: (mount.directory / "f").touch(), lambda: (mount.directory / "d").mkdir()):
        with pytest.raises(OSError) as caught:
            change()
        assert caught.value.errno == errno.EROFS


@pytest.mark.smoke
def test_the_whole_control_directory_can_be_walked(cluster: Cluster):
    mount = cluster.mount(cluster.volume(1, loop=False), 0, "wait=20")
    names = {}
    for directory, _, files in os.walk(mount.control("")):
        for name in files:
            path = Path(directory) / name
            names[str(path.relative_to(mount.control("")))] = path.read_text()
    assert mount.control("fsid").stat().st_size == 17
    last = cluster.run("tail", "-n", "1", str(mount.control("log"))).stdout
    assert last == mount.log().splitlines(keepends=True)[-1]
    assert sum(name.startswith("counters/") for name in names) == len(COUNTER_NAMES)
    assert names["fsid"] == f"{int(names['fsid'], 16):016x}\n"
    assert names["format_version"] == "2\n"
    assert names["mount_options/quorum_slot_nr"] == "0\n"
    assert int(names["counters/quorum_elected"]) == 1
    assert cluster.links()[0] == f"f.{names['fsid'][:6]}.r.{names['rid'][:6]}"
    link = cluster.directory / "run" / cluster.links()[0]
    assert (link / "rid").read_text() == names["rid"]


def test_written_options_take_effect(cluster: Cluster):
    mount = cluster.mount(cluster.volume(loop=False), 0)
    path = mount.control("mount_options/quorum_heartbeat_timeout_ms")
    assert path.read_text() == "10000"
    path.write_text("3000\n")
    assert path.read_text() == "3000"
    for bad in ("0", "-1", "1000000", "what"):
        with pytest.raises(OSError) as caught:
            path.write_text(bad)
        assert caught.value.errno == errno.EINVAL
    assert path.read_text() == "3000"
    assert "invalid quorum_heartbeat_timeout_ms value" in mount.log()
    with pytest.raises(PermissionError):
        mount.control("mount_options/quorum_slot_nr").write_text("1")


@pytest.mark.usefixtures("each_type")
def test_the_atime_flags_show_what_the_node_does(cluster: Cluster):
    volume = cluster.volume(1)
    writable = cluster.mount(volume, 0, "noatime")
    read_only = cluster.mount(volume, None, "ro,strictatime")
    for mount, remount, expected in (
        (writable, "remount,relatime,diratime", [os.ST_NOATIME, os.ST_RELATIME]),
        (read_only, "remount,ro,noatime", [os.ST_RELATIME, os.ST_NOATIME]),
    ):
        flags = [os.statvfs(mount.directory).f_flag]
        cluster.run("mount.scoutfs", volume.device, str(mount.directory), "-o", remount)
        flags.append(os.statvfs(mount.directory).f_flag)
        assert [each & (os.ST_NOATIME | os.ST_RELATIME) for each in flags] == expected


def test_shown_mount_options(cluster: Cluster):
    volume = cluster.volume(1, devices=2)
    mount = cluster.mount(volume, 0, "noatime,nodev,orphan_scan_delay_ms=777,x-note=hello")
    assert mount.read("options") == (
        "acl,data_prealloc_blocks=2048,data_prealloc_contig_only=1,ino_alloc_per_lock=1024,"
        f"metadev_path={volume.metadev},orphan_scan_delay_ms=777,quorum_slot_nr=0,tcp_keepalive_timeout_ms=24000\n"
    )
    assert mount.read("mount_options/metadev_path") == volume.metadev
    number = os.stat(volume.device).st_rdev
    assert mount.read("data_device_maj_min") == f"{os.major(number)}:{os.minor(number)}\n"
    [line] = [line for line in Path("/proc/mounts").read_text().splitlines() if str(mount.directory) in line]
    device, _, kind, options, *_ = line.split()
    assert (device, kind in FUSE_TYPES) == (volume.device, True)
    assert {"rw", "noatime", "nodev", "allow_other", "default_permissions"} <= set(options.split(","))
    [line] = [line for line in cluster.run("mount").stdout.splitlines() if str(mount.directory) in line]
    assert "quorum_slot_nr=0" in line
    assert "x-note=hello" in line
    mount.umount()
    assert str(mount.directory) not in Path("/run/mount/utab").read_text()


def test_a_second_mount_in_a_slot_reports_the_first(cluster: Cluster):
    volume = cluster.volume()
    first = cluster.mount(volume, 0)
    done = cluster.try_mount(volume.device, volume.options(0), "second")
    assert done.returncode == 32
    assert str(first.directory) in done.stderr
    assert str(first.pids["mount"]) in done.stderr
    assert "quorum_slot_nr=0" in done.stderr
    assert done.stderr.count("\n") == 1
    again = cluster.try_mount(volume.device, volume.options(1), "m0")
    assert again.returncode == 32
    assert "mounted here" in again.stderr
    # the first mount is not affected
    assert first.status["quorum_slot_nr"] == "0"


def test_umount_returns_when_the_mount_has_left(cluster: Cluster):
    volume = cluster.volume(1)
    mount = cluster.mount(volume, 0, "wait=20")
    done = mount.umount()
    assert (done.stdout, done.stderr) == ("", "")
    assert not mount.is_mounted()
    assert mount.processes_gone()
    assert cluster.links() == []
    assert cluster.records() == []
    # the devices are free: a tool can lock them
    cluster.run("mkfs.scoutfs", "-f", "-Q", f"0,{volume.slots[0]}", volume.device)


@contextlib.contextmanager
def in_use(mount: Mount):
    """Keep a file of the mount open, and close it even if the mount is dead."""
    fd = os.open(mount.control("rid"), os.O_RDONLY)
    try:
        yield
    finally:
        with contextlib.suppress(OSError):
            os.close(fd)


def test_a_busy_mount_stays_mounted(cluster: Cluster):
    mount = cluster.mount(cluster.volume(1, loop=False), 0)
    with in_use(mount):
        done = mount.umount(check=False)
        assert done.returncode == 32
        assert f"is in use: `fuser -vm {mount.directory}` lists the processes" in done.stderr
        assert mount.is_mounted()
        assert mount.read("mount_options/quorum_slot_nr") == "0\n"
    mount.umount()


@pytest.mark.parametrize("how", ["umount", "fusermount3"])
def test_unmounting_without_the_helper_leaves_cleanly(cluster: Cluster, how):
    mount = cluster.mount(cluster.volume(1), 0, "wait=20")
    command = ["umount", "-i"] if how == "umount" else ["fusermount3", "-u"]
    cluster.run(*command, str(mount.directory))
    wait_until(mount.processes_gone, "the end of the processes")
    assert cluster.records() == []
    assert cluster.links() == []


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signals_unmount(cluster: Cluster, number):
    mount = cluster.mount(cluster.volume(1), 0, "wait=20")
    mount.kill(number, "mount")
    wait_until(mount.processes_gone, "the end of the processes")
    assert not mount.is_mounted()
    assert cluster.records() == []


@pytest.mark.parametrize(("number", "is_clean"), [(signal.SIGTERM, True), (signal.SIGINT, False)])
def test_only_a_second_interrupt_forces_the_unmount(cluster: Cluster, number, is_clean):
    """systemd sends SIGTERM twice to the processes of a service that it stops."""
    mount = cluster.mount(cluster.volume(1), 0, "wait=20")
    status = Path(f"/proc/{mount.pids['mount']}/status")
    mount.kill(signal.SIGSTOP, "member")
    mount.kill(number, "mount")
    wait_until(lambda: not mount.is_mounted(), "the detached directory")
    mount.kill(number, "mount")
    if is_clean:
        wait_until(lambda: "ShdPnd:\t0000000000000000" in status.read_text(), "the delivery of the signal")
        mount.kill(signal.SIGCONT, "member")
    wait_until(mount.processes_gone, "the end of the processes")
    assert (cluster.records() == []) == is_clean


def test_a_signal_detaches_a_busy_mount(cluster: Cluster):
    mount = cluster.mount(cluster.volume(1, loop=False), 0, "wait=20")
    with in_use(mount):
        mount.kill(signal.SIGTERM, "mount")
        wait_until(mount.processes_gone, "the end of the processes")
        assert not mount.is_mounted()


def test_a_signal_spares_another_filesystem_at_the_mount_point(cluster: Cluster):
    mount = cluster.mount(cluster.volume(1, loop=False), 0, "wait=20")
    subprocess.run(["mount", "-t", "tmpfs", "other", mount.directory], check=True, timeout=20)
    try:
        (mount.directory / "file").write_text("contents")
        mount.kill(signal.SIGTERM, "mount")
        wait_until(mount.processes_gone, "the end of the processes")
        assert (mount.directory / "file").read_text() == "contents"
    finally:
        syscalls.detach(str(mount.directory), lazy=True)


def quorum_events(device: str, slot: int) -> bytes:
    """Return the 4 KiB of a slot's quorum block, read with direct I/O."""
    fd = os.open(device, os.O_RDONLY | os.O_DIRECT)
    try:
        buffer = mmap.mmap(-1, 4096)
        os.preadv(fd, [buffer], (17 + slot) * 4096)
        return bytes(buffer)
    finally:
        os.close(fd)


@pytest.mark.parametrize("how", ["umount -f", "kill"])
def test_forced_unmounts_write_nothing(cluster: Cluster, how):
    volume = cluster.volume(1)
    mount = cluster.mount(volume, 0, "wait=20")
    wait_until(lambda: mount.status["server_event"] == "3", "the record that leaders before are fenced")
    before = quorum_events(volume.device, 0)
    with in_use(mount):
        if how == "kill":
            mount.kill(signal.SIGKILL, "mount")
            wait_until(mount.processes_gone, "the end of the processes")
        mount.umount("-f")
    assert not mount.is_mounted()
    assert mount.processes_gone()
    assert quorum_events(volume.device, 0) == before
    # its record stays and the lock is free, which proves that the mount is dead
    assert len(cluster.records()) == 1
    assert cluster.live_pids() == []


def test_bind_mounts_are_unmounted_separately(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    mount = cluster.mount(volume, 0, "wait=20")
    (mount.directory / "sub").mkdir()
    (mount.directory / "sub" / "file").write_text("contents")
    places = [cluster.directory / name for name in ("root", "sub")]

    def bind(place: Path, source: Path) -> None:
        place.mkdir(exist_ok=True)
        cluster.run("mount", "--bind", str(source), str(place))

    for options in ([], ["-f"], ["-l"]):
        for place, source in zip(places, (mount.directory, mount.directory / "sub"), strict=True):
            bind(place, source)
            cluster.run("umount.scoutfs", *options, str(place), timeout=10)
            assert str(place) not in cluster.mounted()
            assert (mount.directory / "sub" / "file").read_text() == "contents"
    for place, source in zip(places, (mount.directory, mount.directory / "sub"), strict=True):
        bind(place, source)
    # the volume is unmounted with the last of them
    control = cluster.directory / "control"
    bind(control, mount.control("."))
    mount.umount(timeout=10)
    assert (places[1] / "file").read_text() == "contents"
    cluster.run("umount.scoutfs", str(places[0]), timeout=10)
    assert (places[1] / "file").read_text() == "contents"
    done = cluster.try_mount(volume.device, volume.options(0))
    assert "has not left yet: 'umount.scoutfs" in done.stderr
    waiting = mount.umount_started()
    assert waiting.stderr is not None
    assert "a bind mount or another mount namespace still uses the volume" in within(20.0, waiting.stderr.readline)
    # the log has the reason too
    assert "cannot leave yet: an open file, a bind mount" in within(20.0, (control / "log").read_text)
    cluster.run("umount.scoutfs", str(control), timeout=10)
    cluster.run("umount.scoutfs", str(places[1]), timeout=30)
    assert mount.processes_gone()
    assert waiting.wait(timeout=20) == 0


@pytest.mark.slow
def test_umount_waits_for_the_mount_with_mount_propagation(cluster: Cluster):
    """Shared mounts propagate, which is the default with systemd."""
    volume = cluster.volume(1, loop=False)
    top, copy = cluster.directory / "top", cluster.directory / "copy"
    for directory in (top, copy):
        directory.mkdir()
    script = f"""
        set -e
        mount -t tmpfs none {top}
        mount --make-shared {top}
        mkdir {top}/m
        mount --bind {top} {copy}
        mount.scoutfs -o {volume.options(0, "wait=20")} {volume.device} {top}/m
        test -e {copy}/m/.scoutfs/pids
        pids=$(awk '{{print $2}}' {top}/m/.scoutfs/pids)
        head -c 20000000 /dev/urandom > {top}/m/file
        umount.scoutfs {top}/m
        for pid in $pids; do ! kill -0 $pid 2> /dev/null; done
        ! grep {copy}/m /proc/self/mountinfo
    """
    cluster.run(*in_mount_namespace(cluster.directory, script))


def test_a_clean_unmount_records_stop_and_end(cluster: Cluster):
    volume = cluster.volume(1)
    mount = cluster.mount(volume, 0, "wait=20")
    wait_until(lambda: mount.status["server_event"] == "3", "the record that leaders before are fenced")
    mount.umount()
    block = quorum_events(volume.device, 0)
    numbers = [int.from_bytes(block[40 + 40 * e : 48 + 40 * e], "little") for e in range(6)]
    terms = [int.from_bytes(block[56 + 40 * e : 64 + 40 * e], "little") for e in range(6)]
    # BEGIN TERM ELECT FENCE STOP END, each written once, in this order
    assert numbers == [1, 2, 3, 4, 5, 6]
    assert terms == [0, 1, 1, 1, 1, 1]


def test_a_dead_mount_is_replaced(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    dead = cluster.mount(volume, 0, "wait=20")
    dead.kill()
    wait_until(dead.processes_gone, "the end of the processes")
    # cached data in the kernel does not make the mount live
    with contextlib.suppress(OSError):
        os.stat(dead.directory)
    mount = cluster.mount(volume, 0, "wait=20")
    assert "whose mount process is dead" in mount.started.stderr
    assert mount.usable
    assert [name for name in cluster.links() if not name.endswith(".socket")] == [
        f"f.{mount.read('fsid')[:6]}.r.{mount.read('rid')[:6]}"
    ]
    mount.umount()


def test_wait_fails_with_a_reason_and_unmounts_again(cluster: Cluster):
    volume = cluster.volume()
    start = time.monotonic()
    done = cluster.try_mount(volume.device, volume.options(1, "wait=2", f"log={cluster.directory}/log"))
    assert done.returncode == 32
    assert time.monotonic() - start >= 2
    assert "not usable within 2 s: waiting for a server" in done.stderr
    reason, failure = done.stderr.splitlines()
    assert reason.startswith("mount.scoutfs: waiting for a server for ")
    assert "1 of 2 votes needed" in failure
    log = (cluster.directory / "log").read_text()
    assert reason.removeprefix("mount.scoutfs: ") in log
    assert log.endswith(": unmounted\n")
    assert cluster.mounted() == []
    assert cluster.records() == []


def test_the_log_cannot_be_on_the_mount(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    done = cluster.try_mount(volume.device, volume.options(0, f"log={cluster.directory}/m/log"))
    assert (done.returncode, "the log cannot be on a ScoutFS mount" in done.stderr) == (32, True)
    assert list((cluster.directory / "m").iterdir()) == []


def test_interrupting_a_mount_that_waits(cluster: Cluster):
    volume = cluster.volume()
    directory = cluster.directory / "m"
    directory.mkdir()
    process = cluster.start("mount.scoutfs", "-o", volume.options(0, "wait"), volume.device, str(directory))
    wait_until(lambda: cluster.mounted(), "the mount")
    wait_until(lambda: (directory / ".scoutfs/waiting").read_text(), "the wait for a server")
    process.send_signal(signal.SIGINT)
    _, errors = process.communicate(timeout=30)
    assert process.returncode == 8, errors
    assert cluster.mounted() == []
    wait_until(lambda: not cluster.live_pids(), "the end of the processes")
    # later mounts work
    cluster.mount(volume, 0).umount()


def test_state_and_free_space_can_be_read_while_a_create_waits_for_a_server(cluster: Cluster):
    mount = cluster.mount(cluster.volume(), 0)
    process = cluster.start("touch", str(mount.directory / "x"))
    wait_until(lambda: waits_for_answer(process.pid), "the wait of touch")
    # the kernel holds the lock of the root directory now, and drops unused dentries, as without memory
    syscalls.drop_unused(str(mount.directory))
    status = str(mount.control("quorum/status"))
    wait_until(lambda: "role 1" in cluster.run("cat", status, timeout=10).stdout, "the candidacy")
    space = within(10.0, lambda: "{0.f_bavail} {0.f_bfree} {0.f_blocks}".format(os.statvfs(mount.directory)))
    available, free, total = map(int, space.split())
    assert 0 < available == free < total
    process.send_signal(signal.SIGINT)
    process.wait(timeout=5)
    mount.umount()


def test_a_forced_umount_with_pending_requests(cluster: Cluster):
    cluster.constants["scoutfs.mount.session.leaving.ABORT_TIMEOUT"] = 0.5
    volume = cluster.volume(1)
    leader, mount = cluster.mount(volume, 0, "wait=20"), cluster.mount(volume, None, "wait=20")
    leader.kill(signal.SIGSTOP, "member")
    process = cluster.start("touch", str(mount.directory / "x"))
    # requests in the kernel's queue would not be pending in the mount process
    wait_until(lambda: mount.read("requests"), "the wait of touch")
    cluster.run("umount", "-i", "-f", "-l", str(mount.directory))
    wait_until(mount.processes_gone, "the end of the processes")
    assert len(cluster.records()) == 2, "a mount that cannot leave is abandoned, and leaves its record"
    process.wait(timeout=5)


def test_a_client_without_a_slot(cluster: Cluster):
    cluster.constants["scoutfs.server.clients.LAST_MEMBER_TIMEOUT"] = 600
    volume = cluster.volume(1)
    member = cluster.mount(volume, 0, "wait=20")
    client = cluster.mount(volume, None, "wait=20")
    assert not client.control("quorum").exists()
    assert not client.control("fence").exists()
    assert client.read("mount_options/quorum_slot_nr") == "-1\n"
    assert list(client.pids) == ["mount", "supervisor"]
    waiting = member.umount_started()
    assert "waits: " in waiting.stderr.readline()
    client.umount()
    assert waiting.wait(timeout=30) == 0


def test_fake_checks_everything_and_mounts_nothing(cluster: Cluster):
    volume = cluster.volume()
    done = cluster.try_mount(volume.device, volume.options(2), "m", "-f")
    assert (done.returncode, done.stderr) == (0, "")
    assert cluster.mounted() == []
    assert cluster.records() == []
    assert cluster.try_mount(volume.device, volume.options(5), "m", "-f").returncode == 32


def test_read_only_and_remount(cluster: Cluster):
    mount = cluster.mount(cluster.volume(1, loop=False), 0, "ro,wait=20")
    with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
        (mount.directory / "f").touch()
    image = str(cluster.directory / "v0.img")

    def remount(options: str) -> subprocess.CompletedProcess[str]:
        return cluster.run("mount.scoutfs", "-o", f"remount,{options}", image, str(mount.directory), check=False)

    assert remount("ro,nosuid,quorum_slot_nr=0").returncode == 0
    assert os.statvfs(mount.directory).f_flag & os.ST_NOSUID
    assert "(currently 10000): unmount first" in remount("ro,orphan_scan_delay_ms=100").stderr
    assert remount("rw").returncode == 0
    (mount.directory / "f").write_text("contents")
    assert "write to" in remount("rw,orphan_scan_delay_ms=100").stderr


def test_a_writable_mount_can_pause(cluster: Cluster):
    mount = cluster.mount(cluster.volume(1, loop=False), 0, "wait=20")
    path, image = mount.directory / "f", str(cluster.directory / "v0.img")
    path.write_text("before")
    cluster.run("mount.scoutfs", "-o", "remount,ro", image, str(mount.directory))
    with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
        path.write_text("meanwhile")
    assert path.read_text() == "before"
    cluster.run("mount.scoutfs", "-o", "remount,rw", image, str(mount.directory))
    path.write_text("after")
    assert path.read_text() == "after"
    assert mount.control("mount_options/lock_idle_count").write_text("100")
    refused = cluster.run(
        "mount.scoutfs", "-o", "remount,orphan_scan_delay_ms=100", image, str(mount.directory), check=False
    )
    assert refused.returncode == 32
    assert "mount_options/orphan_scan_delay_ms" in refused.stderr


def test_a_remount_refuses_options_that_it_cannot_change(cluster: Cluster):
    volume = cluster.volume(1)
    begun_with = volume.options(0, "wait=20,fence=agent,noacl,quorum_heartbeat_timeout_ms=5000")
    mount = cluster.mount(volume, 0, begun_with.removeprefix(volume.options(0) + ","))

    def remount(options: str) -> subprocess.CompletedProcess[str]:
        return cluster.run(
            "mount.scoutfs", "-o", f"remount,{options}", volume.device, str(mount.directory), check=False
        )

    for option, present in {
        "quorum_heartbeat_timeout_ms=3000": "5000): write to ",
        "lock_idle_count=64": "10000): write to ",
        "tcp_keepalive_timeout_ms=5000": "24000): unmount first",
        "acl": "noacl",
        "noallow_other": "allow_other",
        "fence=local": "fence=agent",
        "metadev_path=/dev/null": volume.metadev or "a volume on one device",
    }.items():
        refused = remount(option)
        assert (refused.returncode, refused.stdout) == (32, "")
        assert refused.stderr.startswith(f"mount.scoutfs: {option} cannot be changed by a remount (currently {present}")
        assert refused.stderr.count("\n") == 1
    # all options of a line in fstab, as mount(8) passes them
    mount.control("mount_options/quorum_heartbeat_timeout_ms").write_text("6000")
    again = begun_with.replace("5000", "6000")
    assert remount(f"{again},allow_other,noexec").stderr == ""
    assert os.statvfs(mount.directory).f_flag & os.ST_NOEXEC


def test_foreground(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    directory = cluster.directory / "m"
    directory.mkdir()
    command = ("mount.scoutfs", "--foreground", volume.device, str(directory), "-o", volume.options(0))
    process = cluster.start("env", "--ignore-signal=HUP", *command)
    wait_until(lambda: (directory / ".scoutfs/connection").read_text().startswith("server 127"), "a server")
    # nohup starts it like this
    process.send_signal(signal.SIGHUP)
    assert (directory / ".scoutfs/waiting").read_text() == ""
    assert process.poll() is None
    process.send_signal(signal.SIGINT)
    _, errors = process.communicate(timeout=30)
    assert process.returncode == 0, errors
    lines = errors.splitlines()
    assert lines[-1].endswith(": unmounted")
    assert all(line.startswith("scoutfs f.") for line in lines)
    assert cluster.mounted() == []


def test_volume_options_are_live(cluster: Cluster):
    volume = cluster.volume(1)
    mount, other = cluster.mount(volume, 0, "wait=20"), cluster.mount(volume, None, "wait=20")
    name = "volume_options/data_alloc_zone_blocks"
    assert mount.read(name) == ""
    mount.control(name).write_text("2097152\n")
    assert (mount.read(name), other.read(name)) == ("2097152", "2097152")
    with pytest.raises(OSError, match="Invalid argument"):
        # more blocks than the data device has
        other.control(name).write_text(str(1 << 40))
    other.control(name).write_text("\n")
    assert (mount.read(name), other.read(name)) == ("", "")


def test_umount_outlasts_a_poll_that_waits_for_a_frozen_node(cluster: Cluster, monkeypatch: pytest.MonkeyPatch):
    """The archiver and the fence daemon poll `.scoutfs`.  Here the outage begins just before the first attempt."""
    volume = cluster.volume(1, loop=False)
    mount, other = cluster.mount(volume, 0, "wait=30"), cluster.mount(volume, None, "wait=30")
    detach = syscalls.detach

    def detach_during_a_poll(target: str) -> None:
        monkeypatch.setattr(syscalls, "detach", detach)
        other.directory.chmod(0o755)  # takes the lock of the root directory
        other.kill(signal.SIGSTOP, "mount")
        poll = cluster.start("cat", str(mount.control("waiting")))
        wait_until(lambda: waits_for_answer(poll.pid), "the poll")
        detach(target)

    monkeypatch.setattr(syscalls, "detach", detach_during_a_poll)
    try:
        umount.detach_with_retries(str(mount.directory))
    finally:
        other.kill(signal.SIGCONT, "mount")
    assert not mount.is_mounted()
