"""Clusters with a stand-in for a host with the kernel module, on separate hosts (spec 07 §9)."""

import fcntl
from collections.abc import Callable

import pytest

from scoutfs.storage.volume import Volume, read_super_block
from tests.keys.rings import OLD
from tests.mounted.cluster import at_once
from tests.mounted.hosts import Hosts
from tests.mounted.members import member, writing
from tests.mounted.test_leaving import Umount
from tests.mounted.test_shared_key import key_option

pytestmark = pytest.mark.slow


def has_kernel_hosts(hosts: Hosts) -> bool:
    with Volume.open(str(hosts.images[1]), str(hosts.images[0]), writable=False) as volume:
        return volume.super.has_kernel_hosts


def admit_module(hosts: Hosts) -> None:
    """Remove the volume's key, and record no kernel hosts yet."""
    for answer in ("yes", "no"):
        hosts.clusters[0].run("scoutfs", "change-kernel-hosts", answer, hosts.volumes[0].metadev)


def test_after_the_kernel_module_has_joined_clients_send_farewells_and_a_key_is_refused(
    make_hosts: Callable[..., Hosts],
):
    hosts = make_hosts("hosts", 1, 1, fence_daemons=False, has_intent_log=False)
    admit_module(hosts)
    names = (f"scoutfs.server.clients.{name}" for name in ("LAST_MEMBER_TIMEOUT", "CLOSING_TIME"))
    hosts.set_constants(dict.fromkeys(names, 0.1))
    hosts.mount(0, "wait=30")
    hosts.mount(1, "wait=30").umount()
    assert not has_kernel_hosts(hosts)
    hosts.clusters[1].mount_command = "module_mount"
    hosts.mount(1, "wait=30").umount()
    assert has_kernel_hosts(hosts)

    hosts.clusters[1].mount_command = "mount.scoutfs"
    client = hosts.mount(1, "wait=30")
    last = Umount(hosts.mounts[0])
    assert "the volume is shared with the kernel module" in last.held_back()
    (client.directory / "file").write_text("x")
    client.umount()
    last.returns()
    assert "leaving without notifying" not in hosts.log_file(1).read_text()

    key, volume = key_option(hosts.directory, OLD), hosts.volumes[0]
    assert "change-kernel-hosts no" in hosts.clusters[0].try_mount(volume.device, volume.options(0, key)).stderr
    hosts.clusters[0].run("scoutfs", "change-kernel-hosts", "no", volume.metadev)
    hosts.mount(0, key, "wait=30").umount()


def test_a_cluster_with_a_key_keeps_the_kernel_module_excluded(make_hosts: Callable[..., Hosts]):
    """Servers rewrite both superblocks: for commits, and for nodes that join or leave."""
    hosts = make_hosts("hosts", 1, 1, fence_daemons=False, has_intent_log=False)
    key, (meta, data) = key_option(hosts.directory, OLD), hosts.images
    hosts.clusters[0].run("scoutfs", "change-kernel-hosts", "never", hosts.volumes[0].metadev)
    leader, client = (hosts.mount(nr, key, "wait=30") for nr in (0, 1))
    (client.directory / "file").write_text("x")
    assert (leader.directory / "file").read_text() == "x"
    assert client.control("format_version").read_text() == "2\n"
    client.umount()
    leader.umount()
    with Volume.open(str(data), str(meta), writable=False) as volume:
        assert (volume.super.raw.fmt_vers, read_super_block(volume.data).raw.fmt_vers) == (2 | 1 << 63 | 1 << 61, 2)


def test_our_member_replaces_a_kernel_module_leader_and_file_locks_work(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("hosts", 2, 1, options=(), fence_daemons=False, has_intent_log=False)
    admit_module(hosts)
    hosts.clusters[0].mount_command = "module_mount"
    hosts.mount(0, "wait=30")
    with open(hosts.mount(2, "wait=30").directory / "file", "w") as file:
        with pytest.raises(OSError, match="No locks available"):
            fcntl.flock(file, fcntl.LOCK_EX)
        assert "no user-space member is running in slot 1" in hosts.scoutfs(2, "member", "lead", "1").stderr
        with writing(hosts, 0, 2):
            hosts.mount(1)
            assert member(hosts, 2, "lead", 1)["leader"] == 1
        fcntl.flock(file, fcntl.LOCK_EX)
    assert has_kernel_hosts(hosts)
    at_once(*(mount.umount for mount in hosts.mounts.values()))
    assert not any("fencing" in hosts.log_file(nr).read_text() for nr in hosts.mounts)
