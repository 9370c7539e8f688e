"""O_TMPFILE and linkat, called through the dispatcher, on a volume in memory (spec 05 §6, 06 §3.4)."""

import errno
import os
import stat

import pytest

from scoutfs.files.acl import set_attribute
from scoutfs.files.caller import ROOT
from scoutfs.files.namespace.create import create_unlinked
from scoutfs.files.namespace.linking import unlink
from scoutfs.files.quota_rules import parse_rule
from scoutfs.format.acl import ACCESS_NAME, DEFAULT_NAME, AclEntry, AclTag, build_acl
from scoutfs.mount.control.tree import FIRST_INO, NAME
from tests.mount.mounted_in_memory import CALLER, Mounted
from tests.mount.requests import caller, refused

USER = caller(1234, 77, umask=0o027)


@pytest.mark.parametrize(("acl", "mode", "names"), [(True, 0o664, [ACCESS_NAME]), (False, 0o640, [])])
async def test_a_tmpfile_inherits_the_default_acl_unless_mounted_with_noacl(acl, mode, names):
    mounted = Mounted(acl=acl)
    owners = AclEntry(AclTag.USER_OBJ, 7), AclEntry(AclTag.USER, 7, 1001), AclEntry(AclTag.GROUP_OBJ, 7)
    default = build_acl((*owners, AclEntry(AclTag.MASK, 7), AclEntry(AclTag.OTHER, 5)))
    mounted.other_mount(set_attribute, 1, DEFAULT_NAME, default, ROOT)
    _, entry = await mounted.operations.tmpfile(1, 0o666, os.O_RDWR, USER)
    assert (entry.st_mode, entry.st_uid, entry.st_gid, entry.st_nlink) == (stat.S_IFREG | mode, 1234, 77, 0)
    assert await mounted.operations.listxattr(entry.st_ino, CALLER) == names
    assert entry.st_ino in mounted.client.kept
    mounted.world.check()


async def test_a_tmpfile_can_be_linked_once_even_after_a_failed_link_and_a_close():
    mounted = Mounted()
    operations = mounted.operations
    await mounted.new(b"taken")
    info, entry = await operations.tmpfile(1, 0o600, os.O_WRONLY, USER)
    await operations.release(info.fh)
    await refused(errno.EEXIST, operations.link(entry.st_ino, 1, b"taken", USER))
    assert (await operations.link(entry.st_ino, 1, b"name", USER)).st_nlink == 1
    mounted.world.check()
    mounted.other_mount(unlink, 1, b"name")
    await refused(errno.ENOENT, operations.link(entry.st_ino, 1, b"again", USER))


async def test_other_inodes_without_links_cannot_be_linked():
    mounted = Mounted()
    removed, _ = await mounted.new(b"removed")
    mounted.other_mount(unlink, 1, b"removed")
    theirs = mounted.other_mount(create_unlinked, 1, mounted.world.new_ino(), 0o600, ROOT).ino
    _, exclusive = await mounted.operations.tmpfile(1, 0o600, os.O_RDWR | os.O_EXCL, CALLER)
    for ino in (removed, theirs, exclusive.st_ino):
        await refused(errno.ENOENT, mounted.operations.link(ino, 1, b"name", CALLER))


async def test_a_tmpfile_is_refused_over_quota_and_in_the_control_directory():
    mounted = Mounted()
    await mounted.operations.lookup(1, NAME, CALLER)
    await refused(errno.EPERM, mounted.operations.tmpfile(FIRST_INO, 0o600, os.O_RDWR, CALLER))
    await mounted.operations.setxattr(1, b"scoutfs.totl.7.8.9", b"100", CALLER)
    mounted.world.rule_list = [parse_rule("1 7,L,- 8,L,- 9,L,- I 99 -")]
    await refused(errno.EDQUOT, mounted.operations.tmpfile(1, 0o600, os.O_RDWR, CALLER))
    mounted.world.check()


async def test_the_dentry_of_a_tmpfile_outlasts_an_overlay():
    _, entry = await Mounted().operations.tmpfile(1, 0o600, os.O_WRONLY, CALLER)
    assert entry.entry_timeout > 10 * 365 * 86400
