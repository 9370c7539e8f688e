"""Snapshots and fenced leaders do not get into a running cluster, on separate hosts (spec 07 §2.8)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from tests.mounted.cluster import Volume, at_once
from tests.mounted.hosts import Hosts
from tests.mounted.members import member
from tests.mounted.test_rejoining import await_rejoin

pytestmark = pytest.mark.slow

NO_STEPS = {"scoutfs.server.generations.STEP_INTERVAL": 600}
"""Constants with which a snapshot stays current until the next node joins or leaves."""


def snapshot(hosts: Hosts, nr: int, copied: str) -> Volume:
    """Return the volume of a host with copies of its "data", its "metadata", or "both" devices."""
    cluster, volume = hosts.clusters[nr], hosts.volumes[nr]
    for image, field, name in zip(hosts.images, ("metadev", "device"), ("metadata", "data")):
        if copied in (name, "both"):
            copy = hosts.directory / f"{copied}-{image.name}"
            cluster.run("cp", "--sparse=always", str(image), str(copy))
            volume = replace(volume, **{field: cluster.loop(copy)})
    return volume


def assert_refused(hosts: Hosts, nr: int, volume: Volume, slot: int | None) -> None:
    cluster = hosts.clusters[nr]
    result = cluster.try_mount(volume.device, volume.options(slot, *hosts.options, "wait=60"), "copy", timeout=90)
    assert result.returncode == 32, result.stderr
    assert "such as a snapshot" in result.stderr
    assert cluster.mounted() == []


@pytest.mark.parametrize("slot", [None, 1], ids=["client", "member"])
def test_a_snapshot_cannot_join(make_hosts: Callable[..., Hosts], slot: int | None) -> None:
    hosts = make_hosts("hosts", 2)
    hosts.set_constants(NO_STEPS)
    live = hosts.mount(0, "wait=60")
    for copied in ("data", "metadata", "both"):
        assert_refused(hosts, 1, snapshot(hosts, 1, copied), slot)
        (live.directory / copied).write_text(copied)
    assert (hosts.mount(1, "wait=60").directory / "both").read_text() == "both"
    at_once(*(mount.umount for mount in hosts.mounts.values()))
    assert hosts.fenced() == []
    hosts.clusters[0].assert_all_have_left(hosts.volume)


def test_a_snapshot_with_an_earlier_leader_does_not_fence_the_current_one(make_hosts: Callable[..., Hosts]) -> None:
    hosts = make_hosts("hosts", 2)
    earlier, present = hosts.start()
    copy = snapshot(hosts, earlier, "both")
    assert member(hosts, present, "lead", present)["leader"] == present
    hosts.mounts[earlier].umount()
    assert_refused(hosts, earlier, copy, earlier)
    (hosts.mounts[present].directory / "file").touch()
    assert hosts.fenced() == []


def test_a_leader_fenced_by_the_kernel_module_does_not_resume(make_hosts: Callable[..., Hosts]) -> None:
    hosts = make_hosts("hosts", 2)
    ours = hosts.mount(0, "wait=60")
    hosts.clusters[1].mount_command = "module_mount"
    module = hosts.mount(1, "wait=60")
    (ours.directory / "file").write_text("old")
    hosts.clusters[0].run("sync", str(ours.directory / "file"))
    rid = ours.rid
    hosts[0].freeze()
    (module.directory / "next").write_text("new")
    (module.directory / "next").replace(module.directory / "file")
    hosts.clusters[1].run("sync", str(module.directory / "file"))
    hosts[0].resume()
    await_rejoin(ours, rid)
    assert (ours.directory / "file").read_text() == "new"
