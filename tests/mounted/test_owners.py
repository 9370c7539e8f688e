"""Checks that Linux makes from a cached inode, right after another node has changed its owner (kernel-caches §11)."""

import contextlib
import errno
import fcntl
import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from scoutfs.format.acl import ACCESS_NAME, DEFAULT_NAME, AclEntry, AclTag, build_acl
from tests.mounted.cluster import cluster_in

FORMER, NEW = 1001, 1002


def acl_for(uid: int) -> bytes:
    entries = (AclTag.USER_OBJ, 7), (AclTag.USER, 7, uid), (AclTag.GROUP_OBJ, 0), (AclTag.MASK, 7), (AclTag.OTHER, 0)
    return build_acl(tuple(AclEntry(*entry) for entry in entries))


def set_group_id(top: int, fd: int) -> int:
    os.fchmod(fd, 0o2755)
    return stat.S_IMODE(os.fstat(fd).st_mode)


CALLS: dict[str, Callable[[int, int], object]] = {
    "chmod": lambda top, fd: os.chmod("it", 0o700, dir_fd=top),
    "fchmod": lambda top, fd: os.fchmod(fd, 0o700),
    "g+s": set_group_id,
    "utime": lambda top, fd: os.utime("it", (1, 1), dir_fd=top),
    "touch": lambda top, fd: os.utime(fd),
    "chgrp": lambda top, fd: os.fchown(fd, -1, os.getegid()),
    "setfacl": lambda top, fd: os.setxattr(fd, ACCESS_NAME, acl_for(7)),
    "noatime": lambda top, fd: fcntl.fcntl(fd, fcntl.F_SETFL, os.O_NOATIME),
    "sticky": lambda top, fd: os.rename("it", "other", src_dir_fd=top, dst_dir_fd=top),
}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, Path]]:
    for cluster in cluster_in(tmp_path_factory.mktemp("owners") / "cluster"):
        volume = cluster.volume(1)
        yield cluster.mount(volume, 0).directory, cluster.mount(volume, None).directory


def as_user(uid: int, call: Callable[..., object], *arguments: int) -> object:
    groups = os.getgroups()
    os.setgroups([])
    os.setegid(uid)
    os.seteuid(uid)
    try:
        return call(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]
    finally:
        os.seteuid(0)
        os.setegid(0)
        os.setgroups(groups)


def results(changer: Path, user: Path, kind: str, owner: tuple[int, int]) -> dict[tuple[str, int], object]:
    """Return what each call gives each user through `user`, right after a chown through `changer`."""
    found = {}
    for name, call in CALLS.items():
        for uid in (FORMER, NEW):
            place = f"{kind}-{owner[0]}/{name}-{uid}"
            (changer / place).mkdir(parents=True)
            (changer / place).chmod(0o1777)
            it = changer / place / "it"
            it.mkdir() if kind == "directory" else it.touch()
            os.chown(it, FORMER, FORMER)
            with contextlib.ExitStack() as stack:
                top, fd = (os.open(user / place / each, os.O_RDONLY) for each in (".", "it"))
                stack.callback(os.close, top)
                stack.callback(os.close, fd)
                os.chown(it, *owner)
                found[name, uid] = as_user(uid, call, top, fd)
    return found


@pytest.mark.parametrize("owner", [(NEW, NEW), (FORMER, NEW)], ids=["chown", "chgrp"])
@pytest.mark.parametrize("kind", ["file", "directory"])
def test_calls_give_the_same_results_as_on_a_local_filesystem(nodes, tmp_path: Path, kind: str, owner) -> None:
    expected = results(tmp_path, tmp_path, kind, owner)
    assert {None, "EPERM"} < set(expected.values())
    assert results(*nodes, kind, owner) == expected


@pytest.mark.parametrize("name", [ACCESS_NAME, DEFAULT_NAME])
def test_an_acl_that_is_read_without_a_stat_is_current(nodes, name: bytes) -> None:
    writer, reader = (top / f"acl-{len(name)}" for top in nodes)
    writer.mkdir()
    fd = os.open(reader, os.O_RDONLY)
    try:
        for uid in (1, 2, 3):
            os.setxattr(writer, name, acl_for(uid))
            assert os.getxattr(fd, name) == acl_for(uid)
    finally:
        os.close(fd)
