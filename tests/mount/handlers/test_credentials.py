"""Requests look up groups and capabilities of their caller in /proc only if the outcome depends on them."""

import errno
import io
import os
import stat
from pathlib import Path
from typing import Any

import pytest

from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.format.acl import ACCESS_NAME, DEFAULT_NAME, NO_ID, AclEntry, AclTag, build_acl
from tests.mount.mounted_in_memory import REGULAR, Mounted
from tests.mount.requests import caller, refused

PID = os.getpid()
OTHER_GROUP = 99
FOWNER, FSETID, SYS_ADMIN = 1 << 3, 1 << 4, 1 << 21
"""Bits in CapEff, see capabilities(7)."""
ACL = build_acl([AclEntry(tag, 7, NO_ID) for tag in (AclTag.USER_OBJ, AclTag.GROUP_OBJ, AclTag.MASK, AclTag.OTHER)])


class Proc:
    """Files below /proc that were opened or listed, and the status of the caller that they show."""

    def __init__(self) -> None:
        self.read: list[str] = []
        self.uid = self.capabilities = 0


@pytest.fixture
def proc(monkeypatch: pytest.MonkeyPatch) -> Proc:
    found = Proc()

    def watched(function: Any) -> Any:
        def call(path: Any, *arguments: Any, **keywords: Any) -> Any:
            if isinstance(path, str | Path) and str(path).startswith("/proc"):
                found.read.append(str(path))
            if path == f"/proc/{PID}/task/{PID}/status":
                return io.BytesIO(b"Name: x\nUid: 0 0 0 %d\nGroups: 5\nCapEff: %x\n" % (found.uid, found.capabilities))
            return function(path, *arguments, **keywords)

        return call

    for name, function in (("builtins.open", open), ("os.open", os.open), ("os.listdir", os.listdir)):
        monkeypatch.setattr(name, watched(function))
    return found


@pytest.mark.parametrize("uid", [0, 1234])
async def test_requests_that_need_no_capability_do_not_read_proc(proc, uid):
    mounted, who = Mounted(), caller(uid, 77, pid=PID)
    send = mounted.operations
    top = (await send.mkdir(1, b"top", 0o755, who)).st_ino
    ino = (await send.mknod(top, b"file", REGULAR, 0, who)).st_ino
    # not a group of the request, so only /proc could tell if the caller is a member
    mounted.other_mount(set_attributes, ino, NewAttributes(gid=OTHER_GROUP), ROOT)
    await send.lookup(top, b"file", who)
    await send.getattr(ino, who)
    for new in ({"mode": 0o600}, {"uid": uid}, {"gid": OTHER_GROUP}, {"mtime": 5}, {"size": 9000}, {"size": 1}, {}):
        await send.setattr(ino, who, **new)
    for owner, name in ((ino, b"user.a"), (ino, b"security.a"), (ino, ACCESS_NAME), (top, DEFAULT_NAME)):
        await send.setxattr(owner, name, ACL, who)
        assert await send.getxattr(owner, name, who) == ACL
        assert await send.listxattr(owner, who) == [name]
        await send.removexattr(owner, name, who)
    await send.link(ino, top, b"link", who)
    await send.readlink((await send.symlink(top, b"symlink", b"file", who)).st_ino, who)
    await send.rename(top, b"link", 1, b"moved", 0, who)
    await send.unlink(1, b"moved", who)
    await send.readdir(top, 0)
    await send.statfs(who)
    await send.tmpfile(top, 0o600, os.O_RDWR, who)
    await send.open(ino, os.O_WRONLY | os.O_TRUNC, who)
    new, handle = await mounted.new(who=who)
    await send.write(handle, 0, b"data")
    await send.read_pages(handle, 0, 4096, who)
    await send.fallocate(new, 0, 0, 9000, who)
    await send.fsync(handle)
    await send.release(handle)
    await send.mkdir(top, b"empty", 0o755, who)
    await send.rmdir(top, b"empty", who)
    assert proc.read == []


@pytest.mark.parametrize("uid", [0, 1234])
@pytest.mark.parametrize(("name", "needed"), [(b"scoutfs.hide.a", SYS_ADMIN), (ACCESS_NAME, FOWNER)])
async def test_attributes_that_need_a_capability_are_refused_without_it(proc, uid, name, needed):
    mounted, who = Mounted(), caller(uid, 77, pid=PID)
    ino, _ = await mounted.new(who=caller(4321, 77))
    proc.uid, proc.capabilities = uid, (FOWNER | FSETID | SYS_ADMIN) & ~needed
    await refused(errno.EPERM, mounted.operations.setxattr(ino, name, ACL, who))
    await refused(errno.EPERM, mounted.operations.removexattr(ino, name, who))
    proc.capabilities = needed
    await mounted.operations.setxattr(ino, name, ACL, who)
    await mounted.operations.removexattr(ino, name, who)


@pytest.mark.parametrize("uid", [0, 1234])
@pytest.mark.parametrize(
    ("gid", "capabilities", "after_acl", "after_fallocate"),
    [(OTHER_GROUP, 0, 0o4000, 0), (5, 0, 0o6000, 0o2000), (OTHER_GROUP, FSETID, 0o6000, 0o6000)],
)
async def test_set_id_bits_depend_on_groups_and_capabilities(proc, uid, gid, capabilities, after_acl, after_fallocate):
    mounted, who = Mounted(), caller(uid, 77, pid=PID)
    proc.uid, proc.capabilities = uid, capabilities
    inos = [(await mounted.new(name, who=who))[0] for name in (b"listed", b"allocated")]
    for ino in inos:
        mounted.other_mount(set_attributes, ino, NewAttributes(mode=0o6600, gid=gid), ROOT)
    await mounted.operations.setxattr(inos[0], ACCESS_NAME, ACL, who)
    await mounted.operations.fallocate(inos[1], 0, 0, 1, who)
    bits = [mounted.world.inode(ino).mode & (stat.S_ISUID | stat.S_ISGID) for ino in inos]
    assert bits == [after_acl, after_fallocate]
