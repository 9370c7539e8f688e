"""The host of the only member gets another address (spec 07 §4.4)."""

from collections.abc import Callable

import pytest

from tests.budget import only_soak
from tests.mounted.cluster import wait_until
from tests.mounted.hosts import AUTO, Hosts
from tests.mounted.members import member

NEW = "10.77.7.99"


def change_address(hosts: Hosts) -> None:
    for words in (("delete", f"{hosts[0].address}/24"), ("add", f"{NEW}/24")):
        hosts.clusters[0].run("ip", "address", *words, "dev", "eth0")


@pytest.mark.slow
def test_address_change_while_mounted(make_hosts: Callable[..., Hosts]) -> None:
    hosts = make_hosts("h", 1, 1, fence_daemons=False)
    here, there = (hosts.mounts[nr] for nr in hosts.start())
    (here.directory / "file").write_text("not synced")
    change_address(hosts)
    wait_until(lambda: f"this host no longer has {hosts[0].address}," in here.read("waiting"), "the message")
    [slot] = member(hosts, 0, "replace", 0, NEW)["slots"]
    assert (slot["address"], slot["role"]) == (NEW, "leader")
    assert hosts.clusters[1].run("cat", str(there.directory / "file")).stdout == "not synced"
    assert [record.address for record in hosts.clusters[0].records()] == [NEW]
    hosts.clusters[0].umount_all([here, there])
    hosts.clusters[0].run("fsck.scoutfs", "-n", *map(str, hosts.images))


@only_soak
def test_address_change_after_a_power_failure(make_hosts: Callable[..., Hosts]) -> None:
    hosts = make_hosts("h", 1, 0, options=(AUTO,), fence_daemons=False)
    old = hosts.mount(0, "wait=60").rid
    hosts[0].reboot()
    change_address(hosts)
    mount = hosts.mount(0)
    refused = hosts.scoutfs(0, "member", "replace", "0", NEW)
    assert (refused.returncode, f"scoutfs confirm-dead {old}" in refused.stderr) == (1, True), refused.stderr
    assert hosts.slots() == {0: 0}
    assert hosts.scoutfs(0, "confirm-dead", old).returncode == 0
    member(hosts, 0, "replace", 0, NEW)
    hosts.clusters[0].run("touch", str(mount.directory / "file"))
