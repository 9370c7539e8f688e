"""A fenced leader does not get back into a running cluster, on separate hosts (spec 07 §2.8)."""

from collections.abc import Callable

import pytest

from tests.mounted.hosts import Hosts
from tests.mounted.test_kernel_hosts import admit_module
from tests.mounted.test_rejoining import await_rejoin

pytestmark = pytest.mark.slow


def test_a_leader_fenced_by_the_kernel_module_does_not_resume(make_hosts: Callable[..., Hosts]) -> None:
    hosts = make_hosts("hosts", 2, has_intent_log=False)
    admit_module(hosts)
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
