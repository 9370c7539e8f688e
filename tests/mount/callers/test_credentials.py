"""Groups and capabilities of callers, compared with those of real processes."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from scoutfs.files.caller import ALL_CAPABILITIES, ROOT, Capability
from scoutfs.mount.callers.credentials import creator, known_caller, may_override
from scoutfs.mount.callers.threads import may_write
from scoutfs.mount.fuse.protocol import Request

root_only = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@contextmanager
def process(*arguments: str, **how) -> Iterator[int]:
    """Run something that waits; yield its number."""
    with subprocess.Popen(
        [*arguments, "sh", "-c", "echo; cat"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        **how,
    ) as child:
        child.stdout.readline()
        try:
            yield child.pid
        finally:
            child.stdin.close()


def request(pid: int, uid: int, gid: int) -> Request:
    return Request(pid=pid, uid=uid, gid=gid)


@root_only
def test_groups_and_capabilities_of_a_user():
    with process(user=1234, group=77, extra_groups=[5, 6]) as pid:
        caller = known_caller(request(pid, 1234, 77))
        assert [creator(request(pid, 1234, 77)).may_set_group_id(gid) for gid in (77, 5, 4)] == [True, True, False]
    assert (caller.uid, caller.gid, caller.groups) == (1234, 77, {5, 6, 77})
    assert caller.capabilities == Capability(0)


@root_only
def test_a_superuser_without_capabilities():
    with process("setpriv", "--bounding-set=-sys_admin,-fsetid", "--inh-caps=-sys_admin,-fsetid") as pid:
        assert known_caller(request(pid, 0, 0)).capabilities == ~(Capability.SYS_ADMIN | Capability.FSETID)
    with process() as pid:
        assert known_caller(request(pid, 0, 0)).capabilities == ALL_CAPABILITIES


@root_only
def test_capabilities_in_another_user_namespace_do_not_count():
    with process("unshare", "--user", "--map-root-user") as pid:
        with open(f"/proc/{pid}/status") as status:
            assert "CapEff:\t0000000000000000" not in status.read()
        assert known_caller(request(pid, 1234, 77)).capabilities == Capability(0)
        caller = known_caller(request(pid, 0, 77))
    assert caller.capabilities == Capability(0)
    # except CAP_FSETID for the only group that is mapped, see capable_wrt_inode_uidgid() of Linux
    assert caller.may_set_group_id(0)
    assert not caller.may_set_group_id(78)


@root_only
def test_may_override_trusts_the_kernel_about_visible_capabilities():
    with process(user=1234, group=77) as pid:
        assert not may_override(request(pid, 1234, 77), Capability.FOWNER)
        assert may_override(request(pid, 4321, 77), Capability.FOWNER), "an overlay acts as its mounter"
    with process("setpriv", "--reuid=1234", "--inh-caps=+chown", "--ambient-caps=+chown") as pid:
        assert may_override(request(pid, 1234, 0), Capability.CHOWN)
        assert not may_override(request(pid, 1234, 0), Capability.FOWNER)
    with process("unshare", "--user", "--map-root-user") as pid:
        assert may_override(request(pid, 1234, 77), Capability.FOWNER), "for owners that are known there"
    assert not may_override(request(0, 1234, 77), Capability.FOWNER), "pid 0: a hidden caller may be the former owner"


def test_a_thread_outside_the_pid_namespace():
    assert known_caller(request(0, 0, 0)) == ROOT
    assert known_caller(request(0, 1234, 7)).capabilities == Capability(0)
    assert known_caller(request(0, 1234, 7)).groups == {7}


def test_files_of_the_superuser_have_its_group():
    assert creator(request(0, 0, 0)) == ROOT
    caller = creator(request(0, 0, 12))
    assert (caller.uid, caller.gid, caller.capabilities) == (0, 12, ALL_CAPABILITIES)


@root_only
def test_files_that_a_thread_may_write_to(tmp_path):
    read, written = tmp_path / "read", tmp_path / "written"
    read.touch()
    with (
        read.open("rb") as stdin,
        written.open("ab") as stdout,
        process(pass_fds=[stdin.fileno(), stdout.fileno()]) as pid,
    ):
        assert may_write(pid, written.stat().st_ino)
        assert not may_write(pid, read.stat().st_ino)
    assert may_write(0, read.stat().st_ino), "a thread of another PID namespace"
