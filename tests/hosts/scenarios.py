"""Faults of real hosts, as in the table of the guide.  `make test-hosts` runs them, and CI does not.

Every scenario begins and ends with three mounted hosts, on which all files that it has synced are intact.
The volume is on one LUN with one path, unless the scenario has "two_luns" or "multipath" in its name.
"""

import re
import time
from collections.abc import Callable, Iterator

import pytest

from tests.hosts.cluster import README, Cluster, Layout, Writer, go_on, install_blocks, on_all
from tests.hosts.guests import STEP_TIMEOUT, Guest, eventually
from tests.mounted.archive.servers import SeaweedFS

pytestmark = pytest.mark.timeout(1800)

ROLES = pytest.mark.parametrize("role", [0, 1], ids=["leader", "follower"])

OUTAGE = 40.0
"""Seconds of a fault that passes: longer than the timeouts of heartbeats and connections."""

PLACEHOLDER = "0x534346454e434544"
"""Key that the guide names for devices without a mount."""


@pytest.fixture
def cluster(guests: Cluster, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    layout = Layout(multipath="multipath" in request.node.name, two_luns="two_luns" in request.node.name)
    failures, has_passed = request.session.testsfailed, False
    try:
        if guests.layout != layout:
            guests.install(layout)
        yield guests
        if request.session.testsfailed == failures:
            guests.check_files()
            guests.has_keys_of(guests.hosts)
            has_passed = True
    finally:
        if not has_passed:
            guests.layout = None  # the next scenario installs again
        guests.save_logs(request.node.name)


def can_write(cluster: Cluster, host: Guest) -> bool:
    """Return True if the data device takes a write of the host."""
    return host.attempt(cluster.raw_write)[0] == 0


def has_no_keys(cluster: Cluster) -> None:
    """Check at the target that no key is registered on the devices of the volume."""
    keys = cluster.target.run("cat /sys/kernel/config/target/core/*/lun[01]/pr/res_pr_registered_i_pts")
    assert keys.count("None") == 2, keys


def rejoins(cluster: Cluster, writer: Writer, fenced_rid: int) -> None:
    """Check that the writer of a fenced mount gets EIO, and continues when that has rejoined with a new key."""
    writer.fails()
    writer.goes_on()
    assert cluster.rid(writer.host) != fenced_rid
    cluster.has_keys_of(cluster.hosts)


def mount_without_rejoining(host: Guest) -> None:
    """Replace the mount of a host by one that stays dead after a fence."""
    host.run("umount /mnt; mount -o on_fence=stay /mnt; touch /mnt/shared")


def test_setup_needs_no_extra_steps(cluster: Cluster) -> None:
    first = cluster.hosts[0]
    cluster.has_keys_of(cluster.hosts)
    assert first.attempt("systemctl is-active scoutfs-fenced")[1] == "inactive"
    eventually("status is fine", lambda: first.attempt("scoutfs status")[0] == 0)
    first.run("mount -o remount /mnt")

    assert "only one reservation key" in first.attempt(cluster.mount_command("rw", "/srv"))[1]
    assert "mount --bind -o ro" in first.attempt(cluster.mount_command("ro", "/srv"))[1]
    first.run("mount --bind -o ro /mnt /srv; ls /srv/shared; umount /srv")


def test_tools_work_with_reservations(cluster: Cluster) -> None:
    first, second, _ = cluster.hosts
    spare, slot = cluster.spare, "-Q 0,10.0.0.2,23451"
    mount = f"mount -t scoutfs -o quorum_slot_nr=auto,wait {spare} /srv"
    assert "Fencing is built in" in second.run(f"mkfs.scoutfs -A {slot} {spare}")
    assert "NO registered" in first.run(f"sg_persist -nk {spare}")

    # a key that a crashed host has left, and a host without a key
    register = f"sg_persist -no --register-ignore -S 0xdead {spare}; sg_persist -no --reserve -K 0xdead -T 7 {spare}"
    second.run(register)
    first.run(f"scoutfs change-quorum-config --offline {slot} {spare}")
    assert "1 registered" in first.run(f"sg_turs -n 3 {spare} || true; sg_persist -nk {spare}")
    first.run(f"scoutfs change-fencing daemon {spare}; scoutfs change-fencing reservations {spare}")
    assert "NO registered" in first.run(f"sg_persist -nk {spare}")

    # a repair and mkfs fence a mount that still runs
    left = f"1 registered reservation key follows:\n    {PLACEHOLDER}"
    for tool, refusal in (
        (f"fsck.scoutfs -y --offline {spare} || [ $? = 1 ]", "a tool such as fsck.scoutfs has fenced this node"),
        (f"mkfs.scoutfs -ffA {slot} {spare}", "now holds a different volume"),
    ):
        second.run(f"{mount}; echo text >/srv/file; scoutfs sync /srv")
        second.freeze()
        first.run(tool)
        second.thaw()
        eventually("the mount ends", lambda: "Input/output error" in second.attempt("touch /srv/other")[1])
        second.run(f"until grep -qs '{refusal}' /srv/.scoutfs/waiting; do sleep 1; done; umount /srv")
        assert left in first.run(f"sg_persist -nk {spare}; fsck.scoutfs -n {spare}")
        wait_for_fenced_mounts(cluster)

    assert left in second.run(f"{mount}; umount /srv; sg_persist -nk {spare}")
    assert "NO registered" in first.run(f"scoutfs change-fencing daemon {spare}; sg_persist -nk {spare}")

    first.run(f"wipefs -a {spare}; echo , | sfdisk -q {spare}; udevadm wait {spare}-part1")
    assert "is a partition" in first.run(f"mkfs.scoutfs -fA {slot} {spare}-part1")
    assert "is a partition" in first.attempt(f"scoutfs change-fencing reservations {spare}-part1")[1]


def test_fence_while_the_fencing_host_has_a_command_in_flight(cluster: Cluster) -> None:
    """PREEMPT AND ABORT would deadlock the fencing host's session, because the victim made the reservation."""
    fencer, victim, _ = cluster.hosts
    spare = cluster.spare
    persist = f"sg_turs -n 3 {spare} || true; sg_persist -no -d {spare}"
    fencer.run(f"{persist} --register-ignore -S 1; {persist} --clear -K 1; {persist} --register -S 1")
    victim.run(f"{persist} --register -S 2; {persist} --reserve -K 2 -T 7")
    module = "scoutfs.storage.reservations.logical_units"
    preempt = f"import os, {module} as m; m.logical_unit(os.open('{spare}', 0), '').preempt(1, 2)"
    reads = "cat /sys/kernel/config/target/core/*/lun2/statistics/scsi_lu/num_cmds"
    before = cluster.target.run(f"dmsetup suspend spare; {reads}")
    with fencer.start(f"sg_raw -t 300 -r 512 -o /dev/null {spare} 28 0 0 0 0 0 0 0 1 0") as read:
        eventually("the read arrives", lambda: cluster.target.run(reads) != before)
        fencer.run(f'$(dirname $(realpath /usr/bin/scoutfs))/python -c "{preempt}"')
        cluster.target.run("dmsetup resume spare")
        read.settimeout(STEP_TIMEOUT)
        assert b"Good" in read.recv(4096)
    assert "1 registered" in fencer.run(f"sg_persist -nk {spare}; {persist} --clear -K 1")


def wait_for_fenced_mounts(cluster: Cluster) -> None:
    """Wait until the hosts that were fenced have rejoined."""
    cluster.run_on_all("until touch /mnt/shared 2>/dev/null; do sleep 1; done")


@ROLES
def test_power_off(cluster: Cluster, role: int) -> None:
    lost = cluster.leader_first()[role]
    with cluster.writing() as writers:
        lost.power_off()
        go_on(writers, without=lost)
        cluster.has_keys_of([host for host in cluster.hosts if host is not lost])
    cluster.boot(lost)


def test_power_failure_of_all_hosts(cluster: Cluster) -> None:
    with cluster.writing():
        on_all(cluster.hosts, Guest.power_off)
    cluster.boot(*cluster.hosts)


def log_in_again_and_lose_power(cluster: Cluster, logins: str) -> None:
    """Let the keys of a crash belong to other sessions than those after the boot."""
    cluster.run_on_all("umount /mnt")
    cluster.run_on_all(f"{logins}; udevadm settle; udevadm wait {cluster.meta} {cluster.data}; systemctl start /mnt")
    cluster.has_keys_of(cluster.hosts)
    with cluster.writing():
        on_all(cluster.hosts, Guest.power_off)
    cluster.boot(*cluster.hosts)


def test_power_failure_after_a_second_login(cluster: Cluster) -> None:
    log_in_again_and_lose_power(cluster, "systemctl restart open-iscsi")


def test_array_starts_late(cluster: Cluster) -> None:
    """It takes longer than the default timeouts of systemd for a device, 90 s, and of open-iscsi for a login, 120 s."""
    with cluster.writing():
        cluster.power_off()
    for host in cluster.hosts:
        host.power_on()
    on_all(cluster.hosts, Guest.wait_for_network)
    cluster.restart_target(keep_keys=True, outage=180.0)
    # A login does not wait for the array.
    cluster.run_on_all("until systemctl is-active /mnt; do sleep 1; done")


def refusal_at_boot(clone: Guest) -> str:
    """Return the log of the mount that fstab has started, and that must have failed."""
    assert clone.attempt("systemctl is-active /mnt")[1] == "failed"
    return clone.run("journalctl -q -b -u mnt.mount -o cat")


@pytest.mark.parametrize("is_fenced", [False, True], ids=["mounted", "fenced"])
def test_clone_with_the_initiator_name(cluster: Cluster, is_fenced: bool) -> None:
    leader, other, original = cluster.leader_first()
    if is_fenced:
        mount_without_rejoining(original)
    rid, overwrite = cluster.rid(original), "dd of=/mnt/block bs=4K count=1 conv=sync,notrunc,fsync status=none"
    original.run(f"echo old | {overwrite}")
    cluster.copy_disk(original)
    if is_fenced:
        writer = original.start(f"while echo stale | {overwrite} oflag=direct; do :; done")
        original.run("until grep -qa stale /mnt/block; do sleep 0.1; done")
        original.cut("cluster", "path1")
        raw = original.start(cluster.raw_write)
        leader.run(f"echo new | {overwrite}")
    with cluster.clone(identity=original.number, address=4) as clone:
        assert f"test:{original} of node {rid:016x} at 10.0.0.{original.number}" in refusal_at_boot(clone)
    if is_fenced:
        original.connect("cluster", "path1")
        with writer, raw:
            for connection in (writer, raw):
                connection.settimeout(STEP_TIMEOUT)
            assert "Invalid exchange" in raw.makefile().read()
            writer.makefile().read()
        assert other.run("head -c 3 /mnt/block") == "new"
        original.run("umount /mnt; systemctl start /mnt")
    else:
        assert cluster.rid(original) == rid


@pytest.mark.parametrize("is_copy", [False, True], ids=["newcomer", "clone"])
def test_host_with_the_address_of_the_leader(cluster: Cluster, is_copy: bool) -> None:
    """The clone has the machine ID and the initiator name too."""
    leader = cluster.leader_first()[0]
    rids = on_all(cluster.hosts, cluster.rid)
    cluster.copy_disk(leader)
    with cluster.clone(identity=leader.number if is_copy else 4, address=leader.number) as clone:
        assert f"node {cluster.rid(leader):016x} is alive on another host" in refusal_at_boot(clone)
    assert on_all(cluster.hosts, cluster.rid) == rids


def test_tools_refuse_a_mounted_volume(cluster: Cluster) -> None:
    *others, idle = cluster.hosts
    devices = " ".join(cluster.devices)
    idle.run("umount /mnt")
    for command in (f"mkfs.scoutfs -f -Q 0,10.0.0.3,23450 {devices}", f"scoutfs check-fencing {devices}"):
        status, output = idle.attempt(command)
        assert status == 1
        assert all(f"{cluster.rid(host):016x} at 10.0.0.{host.number}" in output for host in others)
    types = idle.run(f"udevadm trigger --settle {devices}; for device in {devices}; do lsblk -no FSTYPE $device; done")
    assert types.split() == ["scoutfs_meta", "scoutfs_data"][: len(cluster.devices)]
    idle.run("systemctl start /mnt")


@pytest.mark.parametrize(("keep_keys", "status"), [(True, 4), (False, 3)], ids=["keys_kept", "keys_lost"])
def test_check_fencing_with_a_restart(cluster: Cluster, keep_keys: bool, status: int) -> None:
    """The spare device has the block backstore, so the status is 4 at best."""
    first, second, _ = cluster.hosts
    first.run(f"wipefs -aq {cluster.spare}; rm -f /run/enter; mkfifo /run/enter")
    with first.start(f"scoutfs check-fencing --restart {cluster.spare} <>/run/enter") as check:
        assert "uses a block backstore" in second.attempt(f"scoutfs check-fencing {cluster.spare}")[1]
        cluster.restart_target(keep_keys=keep_keys)
        first.run("echo >/run/enter")
        check.settimeout(STEP_TIMEOUT)
        output = check.makefile().read()
    assert output.strip().endswith(f"exit status {status}"), output
    assert "NO registered" in first.run(f"sg_turs -n 3 {cluster.spare} || true; sg_persist -nk {cluster.spare}")


@ROLES
def test_freeze(cluster: Cluster, role: int) -> None:
    frozen = cluster.leader_first()[role]
    rid = cluster.rid(frozen)
    with cluster.writing() as writers:
        frozen.freeze()
        go_on(writers, without=frozen)
        cluster.has_keys_of([host for host in cluster.hosts if host is not frozen])
        frozen.thaw()
        rejoins(cluster, writers[frozen], rid)


@ROLES
@pytest.mark.parametrize("network", ["cluster", "path1"], ids=["network", "storage"])
def test_cut(cluster: Cluster, network: str, role: int) -> None:
    lost = cluster.leader_first()[role]
    others = [host for host in cluster.hosts if host is not lost]
    with cluster.writing() as writers:
        rid = cluster.rid(lost)
        lost.cut(network)
        go_on(writers, without=lost)
        # a host that loses its storage at a moment when it holds no lock need not be fenced
        is_fenced = network == "cluster" or rid not in eventually("the keys", lambda: cluster.keys(others[0]))
        if is_fenced:
            # a host that still reaches the devices may have its next key already
            eventually("the key is removed", lambda: rid not in (cluster.keys(others[0]) or [rid]))
        lost.connect(network)
        if is_fenced:
            rejoins(cluster, writers[lost], rid)
        else:
            writers[lost].goes_on()


def test_switch_restarts(cluster: Cluster) -> None:
    with cluster.writing() as writers:
        for host in cluster.hosts:
            host.cut("cluster")
        time.sleep(OUTAGE)
        for host in cluster.hosts:
            host.connect("cluster")
        go_on(writers)


@pytest.mark.parametrize("keep_keys", [1, 0], ids=["keys_kept", "keys_lost"])
def test_target_restarts(cluster: Cluster, keep_keys: int) -> None:
    with cluster.writing() as writers:
        cluster.restart_target(keep_keys=bool(keep_keys), outage=OUTAGE)
        go_on(writers)


def test_fence_survives_the_loss_of_all_keys(cluster: Cluster) -> None:
    *others, frozen = cluster.leader_first()
    rid = cluster.rid(frozen)
    with cluster.writing() as writers:
        frozen.freeze()
        cluster.has_keys_of(others)
        cluster.restart_target(keep_keys=False)
        go_on(writers, without=frozen)
        cluster.has_keys_of(others)
        frozen.thaw()
        rejoins(cluster, writers[frozen], rid)


def test_fence_persists_after_the_last_node_leaves(cluster: Cluster) -> None:
    *others, lost = cluster.leader_first()
    mount_without_rejoining(lost)
    lost.cut("cluster", "path1")
    with lost.start(cluster.raw_write) as waiting_write:
        cluster.has_keys_of(others)
        on_all(others, lambda host: host.run("umount /mnt"))
        lost.connect("cluster", "path1")
        waiting_write.settimeout(STEP_TIMEOUT)
        assert "Invalid exchange" in waiting_write.makefile().read()
    assert cluster.keys(others[0]) == [int(PLACEHOLDER, 16)]
    lost.run("umount /mnt")
    cluster.run_on_all("systemctl start /mnt")


def test_a_host_without_a_key_confirms_a_death(cluster: Cluster) -> None:
    leader, admin, victim = cluster.leader_first()
    mount_without_rejoining(victim)
    admin.run(f"umount /mnt; scoutfs confirm-dead -m {cluster.meta} {cluster.rid(victim):016x}")
    cluster.has_keys_of([leader])
    assert not can_write(cluster, victim)
    victim.run("umount /mnt")
    cluster.run_on_all("systemctl start /mnt")


def test_keys_are_cleared_or_removed_by_hand(cluster: Cluster) -> None:
    leader, _, victim = cluster.leader_first()
    with cluster.writing() as writers:
        own = f"sg_turs -n 3 {cluster.data} || true; sg_persist -no -K {cluster.rid(leader):x} {cluster.data}"
        leader.run(f"{own} --clear")
        cluster.has_keys_of(cluster.hosts)
        go_on(writers)

        rid = cluster.rid(victim)
        leader.run(f"{own} --preempt-abort -T 7 -S {rid:x}")
        rejoins(cluster, writers[victim], rid)
        go_on(writers, without=victim)


@pytest.mark.parametrize("order", ["012", "102", "120", "together"])
def test_shutdown(cluster: Cluster, order: str) -> None:
    """The digits are the hosts in their order, with 0 for the leader; followers are alike."""
    hosts = cluster.leader_first()
    if order == "together":
        seconds = on_all(hosts, cluster.shut_down)
    else:
        seconds, remaining = [], [hosts[int(digit)] for digit in order]
        while remaining:
            for host in remaining:
                host.run(f"dd if=/dev/zero of=/mnt/{host} count=1 conv=fsync")
            seconds.append(cluster.shut_down(remaining.pop(0)))
    print(f"\nshutdowns: {', '.join(f'{value:.1f} s' for value in seconds)}")
    has_no_keys(cluster)
    cluster.boot(*hosts)
    for log in cluster.run_on_all("journalctl -q -b -1 -t scoutfs -o cat"):
        assert log.endswith("unmounted")


def test_client_leaves_last(cluster: Cluster) -> None:
    *members, client = cluster.hosts
    client.run(f"umount /mnt; {cluster.mount_command('wait', '/mnt')}")
    on_all(members, lambda host: host.run("umount /mnt"))
    client.run("umount /mnt")
    has_no_keys(cluster)
    cluster.run_on_all("systemctl start /mnt")


def test_archive_as_in_the_readme(s3: SeaweedFS, cluster: Cluster) -> None:
    on_every_host, *archive = install_blocks(README.read_text())[-4:]
    leader, second, third = cluster.leader_first()
    cluster.run_on_all(on_every_host)
    cluster.create_archive(s3.address, *archive)
    digest = leader.run("head -c 5M /dev/urandom | tee /mnt/cold | md5sum")

    def release(host: Guest) -> None:
        assert host.run("scoutfs archive release /mnt/cold; scoutfs archive ls /mnt/cold").startswith("offline")

    release(leader)
    leader.power_off()
    assert second.run("md5sum </mnt/cold") == digest
    release(third)
    cluster.boot(leader)
    assert leader.run("md5sum </mnt/cold") == digest

    on_all(cluster.hosts, cluster.shut_down)
    has_no_keys(cluster)
    cluster.boot(*cluster.hosts)
    release(second)
    assert third.run("md5sum </mnt/cold") == digest
    # the later scenarios have no S3 server
    cluster.run_on_all("systemctl disable --now scoutfs-archive")


def test_lun_grows(cluster: Cluster) -> None:
    first, second, _ = cluster.hosts
    with cluster.writing() as writers:
        cluster.enlarge_first_lun(by=32 << 30)
        go_on(writers)
        cluster.run_on_all("iscsiadm -m session --rescan")
        first.run("scoutfs resize-devices /mnt")
        # more than the whole LUN had before
        second.run("fallocate -l 130G /mnt/large; rm /mnt/large")
        go_on(writers)


def test_volume_is_clean(cluster: Cluster) -> None:
    cluster.check_volume()


@pytest.mark.parametrize(
    "scenario",
    [
        test_setup_needs_no_extra_steps,
        test_tools_refuse_a_mounted_volume,
        test_array_starts_late,
        test_fence_persists_after_the_last_node_leaves,
        test_a_host_without_a_key_confirms_a_death,
        test_keys_are_cleared_or_removed_by_hand,
        test_volume_is_clean,
    ],
)
def test_two_luns(cluster: Cluster, scenario: Callable[[Cluster], None]) -> None:
    """In these scenarios, the second device has a part of its own: its unit in systemd, its type, or its keys."""
    scenario(cluster)


def test_two_luns_fail_over(cluster: Cluster) -> None:
    test_freeze(cluster, role=0)


def test_multipath_loses_each_path(cluster: Cluster) -> None:
    with cluster.writing() as writers:
        for path in ("path1", "path2"):
            cluster.target.cut(path)
            go_on(writers)
            cluster.target.connect(path)
            cluster.run_on_all("while multipath -ll | grep -E 'failed|faulty'; do sleep 1; done")


def test_multipath_gets_a_new_path(cluster: Cluster) -> None:
    host = cluster.leader_first()[0]
    with cluster.writing() as writers:
        # a new session is a path without a key; then it is the only one
        host.run("iscsiadm -m node -p 10.1.0.8 --logout; iscsiadm -m node -p 10.1.0.8 --login")
        host.run("until [ $(multipath -ll | grep -c 'active ready') = 6 ]; do sleep 1; done")
        host.cut("path2")
        go_on(writers)
        host.connect("path2")
        go_on(writers)
        host.run("while multipath -ll | grep -E 'failed|faulty'; do sleep 1; done")
    host.run("umount /mnt; mount /mnt")


def test_multipath_fences_with_a_path_down(cluster: Cluster) -> None:
    frozen, *others = cluster.leader_first()
    rid = cluster.rid(frozen)
    with cluster.writing() as writers:
        cluster.target.cut("path1")
        go_on(writers)
        frozen.freeze()
        go_on(writers, without=frozen)
        cluster.target.connect("path1")
        cluster.has_keys_of(others)
        frozen.thaw()
        rejoins(cluster, writers[frozen], rid)


def test_multipath_fences_a_path_with_another_key(cluster: Cluster) -> None:
    leader, other, lost = cluster.leader_first()
    lost.run("umount /mnt")
    lost.run(
        "for path in /dev/disk/by-path/ip-10.2.0.8*-lun-0; do"
        " sg_turs -n 3 $path || true; sg_persist -no --register-ignore -S 0xa2 $path; done"
    )
    lost.cut("path2")
    lost.run("until [ $(multipath -ll | grep -c failed) = 3 ]; do sleep 1; done")
    lost.run("mount -o on_fence=stay /mnt; touch /mnt/shared")
    rid = cluster.rid(lost)
    eventually("the other key is still there", lambda: 0xA2 in cluster.keys(leader))

    lost.cut("cluster", "path1")
    with lost.start(cluster.raw_write) as waiting_write:
        leader.run("touch /mnt/shared")
        cluster.has_keys_of([leader, other])
        lost.connect("path2")
        waiting_write.settimeout(STEP_TIMEOUT)
        assert "Invalid exchange" in waiting_write.makefile().read()
    log = leader.run("journalctl -q -b -t scoutfs -o cat")
    assert re.findall(rf"also removed key (\w+): .* {rid:016x}", log) == ["0xa2"]
    lost.connect("cluster", "path1")
    lost.run("while multipath -ll | grep -E 'failed|faulty'; do sleep 1; done; umount /mnt; mount /mnt")


def test_multipath_reboot(cluster: Cluster) -> None:
    host = cluster.leader_first()[1]
    cluster.shut_down(host)
    cluster.has_keys_of([other for other in cluster.hosts if other is not host])
    cluster.boot(host)


def test_multipath_power_failure_after_logins_in_another_order(cluster: Cluster) -> None:
    logins = "iscsiadm -m node --logout; iscsiadm -m node -p 10.2.0.8 --login; iscsiadm -m node -p 10.1.0.8 --login"
    log_in_again_and_lose_power(
        cluster, f"multipath -F; {logins}; until [ $(multipath -ll | grep -c 'active ready') = 6 ]; do sleep 1; done"
    )
