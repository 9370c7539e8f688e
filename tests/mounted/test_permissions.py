"""Permission checks through a mount, compared with those of ext4, or of the tests' filesystem, for the same files."""

import errno
import json
import os
import random
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scoutfs.format.acl import ACCESS_NAME, AclEntry, AclTag, build_acl
from tests.files.building import Builder
from tests.mounted.cluster import Cluster, cluster_in
from tests.mounted.memory import memory_mount

USERS, GROUPS = (1001, 1002, 1003), (2001, 2002)
CALLERS = [(1001, 2001, [2001]), (1002, 2002, [2002]), (1003, 100, [100]), (1003, 100, [100, 2001, 2002]), (0, 0, [0])]
FILES, DIRECTORIES = 60, 30

ASK = """
import json, os, sys
tree, uid, gid, *groups = map(int, sys.argv[1:])
os.fchdir(tree)
os.setgroups(groups)
os.setresgid(gid, gid, gid)
os.setresuid(uid, uid, uid)
found = {}
def attempt(name, what, call):
    try:
        call()
        found[f"{name} {what}"] = 0
    except OSError as error:
        found[f"{name} {what}"] = error.errno
for name in os.listdir("."):
    for way in (os.R_OK, os.X_OK, os.R_OK | os.X_OK):
        found[f"{name} {way}"] = os.access(name, way)
    attempt(name, "open", lambda: os.close(os.open(name, os.O_RDONLY)))
    attempt(name, "inside", lambda: os.stat(f"{name}/inside"))
    attempt(name, "attribute", lambda: os.getxattr(name, "user.a"))
    attempt(name, "list", lambda: os.listdir(name))
print(json.dumps(found))
"""


def random_acl(draw: random.Random) -> tuple[AclEntry, ...]:
    """Return an ACL with named users and groups, in canonical order."""
    users = sorted(draw.sample(USERS, draw.randint(0, 2)))
    groups = sorted(draw.sample(GROUPS, draw.randint(0, 2)))
    return (
        AclEntry(AclTag.USER_OBJ, draw.randrange(8)),
        *(AclEntry(AclTag.USER, draw.randrange(8), user) for user in users),
        AclEntry(AclTag.GROUP_OBJ, draw.randrange(8)),
        *(AclEntry(AclTag.GROUP, draw.randrange(8), group) for group in groups),
        AclEntry(AclTag.MASK, draw.randrange(8)),
        AclEntry(AclTag.OTHER, draw.randrange(8)),
    )


def mode_of(acl: tuple[AclEntry, ...]) -> int:
    """Return the mode for an ACL: its group bits are those of the mask."""
    perms = {entry.tag: entry.perm for entry in acl}
    return perms[AclTag.USER_OBJ] << 6 | perms[AclTag.MASK] << 3 | perms[AclTag.OTHER]


@pytest.fixture(scope="module")
def trees(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, Path, Path]]:
    """The same files twice: on a volume, and below a directory; yields cluster, mount and directory."""
    top = tmp_path_factory.mktemp("permissions")
    reference = top / "reference"
    reference.mkdir()
    draw, builder = random.Random(20), Builder()
    for number in range(FILES + DIRECTORIES):
        name, is_file = f"n{number:03}", number < FILES
        acl = random_acl(draw) if draw.random() < 0.8 else None
        mode = mode_of(acl) if acl else draw.randrange(0o1000)
        uid, gid = draw.choice(USERS), draw.choice(GROUPS)
        type = stat.S_IFREG if is_file else stat.S_IFDIR
        ino = builder.add(1, name.encode(), type | mode, uid=uid, gid=gid)
        builder.add_xattr(ino, b"user.a", b"value")
        path = reference / name
        if is_file:
            path.touch()
        else:
            path.mkdir()
            (path / "inside").touch()
            builder.add(ino, b"inside", stat.S_IFREG | 0o644)
        os.setxattr(path, "user.a", b"value")
        os.chown(path, uid, gid)
        os.chmod(path, mode)
        if acl:
            builder.add_xattr(ino, ACCESS_NAME, build_acl(acl))
            os.setxattr(path, ACCESS_NAME.decode(), build_acl(acl))
    for cluster in cluster_in(top / "cluster"):
        volume = cluster.volume(1, loop=False, devices=2)
        assert volume.metadev is not None
        builder.write(Path(volume.metadev), Path(volume.device))
        mount = cluster.try_mount(volume.device, volume.options(None, "ro", "norecovery"), "acl")
        assert mount.returncode == 0, mount.stderr
        yield cluster, cluster.directory / "acl", reference


def asked(tree: Path, uid: int, gid: int, groups: list[int]) -> dict[str, int]:
    """Return the results for a user, who may have no access to the directories above the tree."""
    fd = os.open(tree, os.O_RDONLY)
    try:
        command = [sys.executable, "-I", "-c", ASK, *map(str, (fd, uid, gid, *groups))]
        done = subprocess.run(command, pass_fds=(fd,), capture_output=True, check=True, timeout=60)
    finally:
        os.close(fd)
    return json.loads(done.stdout)


@pytest.mark.parametrize(("uid", "gid", "groups"), CALLERS)
def test_modes_and_acls_decide_about_access(trees, uid: int, gid: int, groups: list[int]):
    _, mounted, reference = trees
    expected = asked(reference, uid, gid, groups)
    assert len(expected) == 7 * (FILES + DIRECTORIES)
    assert len(set(expected.values())) > 2
    assert asked(mounted, uid, gid, groups) == expected


def test_without_acls_only_modes_count(trees):
    cluster, mounted, _ = trees
    meta, data = cluster.directory / "v0.img", cluster.directory / "v1.img"
    done = cluster.try_mount(str(data), f"ro,norecovery,noacl,metadev_path={meta}", "noacl")
    assert done.returncode == 0, done.stderr
    plain = cluster.directory / "noacl"
    for name in os.listdir(mounted):
        if ACCESS_NAME.decode() in os.listxattr(mounted / name):
            assert ACCESS_NAME.decode() in os.listxattr(plain / name), "listed all the same, spec 06 §4.5"
            with pytest.raises(OSError, match=os.strerror(errno.EOPNOTSUPP)):
                os.getxattr(plain / name, ACCESS_NAME.decode())
            status = (plain / name).stat()
            caller = asked(plain, 1003, 100, [100])
            if status.st_uid != 1003:
                assert caller[f"{name} 4"] == bool(status.st_mode & 4), name
            break
    else:
        pytest.fail("no file has a list")


BECOME = """
import mmap, os
def become():
    os.setgroups([])
    os.setresgid(1234, 1234, 1234)
    os.setresuid(1234, 1234, 1234)
"""


@pytest.mark.parametrize(
    "write",
    [
        "become(); os.write(os.open('id', os.O_WRONLY), b'\\x7fELF')",
        "become(); os.write(os.open('id', os.O_RDWR), b'\\x7fELF')",
        "become(); os.write(os.open('id', os.O_RDWR | os.O_DIRECT), mmap.mmap(os.open('id', os.O_RDONLY), 4096, 2))",
        "become(); os.posix_fallocate(os.open('id', os.O_RDWR), 0, 10)",
        "file = os.open('id', os.O_RDWR); become(); os.write(file, b'\\x7fELF')",
    ],
    ids=["direct", "buffered", "O_DIRECT", "fallocate", "inherited"],
)
def test_a_write_removes_the_set_id_bits_of_a_program(tmp_path: Path, write: str):
    with memory_mount(tmp_path / "ours") as mount:
        program = mount.directory / "id"
        shutil.copyfile(shutil.which("id") or "", program)
        program.chmod(0o4757)
        user = {"cwd": mount.directory, "user": 1234, "group": 1234, "extra_groups": [], "timeout": 20}

        def ids() -> str:
            return subprocess.run(["./id"], capture_output=True, text=True, check=True, **user).stdout

        assert "euid=0" in ids()
        subprocess.run([sys.executable, "-I", "-c", BECOME + write], cwd=mount.directory, check=True, timeout=20)
        assert "euid" not in ids()


CHANGE = """
import ctypes, mmap, os, sys
uid, gid = map(int, sys.argv[1:])
os.setgroups([gid])
os.setresgid(gid, gid, gid)
os.setresuid(uid, uid, uid)
fallocate = ctypes.CDLL(None, use_errno=True).fallocate
fallocate.argtypes = ctypes.c_int, ctypes.c_int, ctypes.c_long, ctypes.c_long
def store(fd):
    with mmap.mmap(fd, 4096) as mapping:
        mapping[:1] = b"x"
        mapping.flush()
def allocate(fd):
    if fallocate(fd, 0, 0, 10000):
        raise OSError(ctypes.get_errno(), "")
ways = {
    "write": (os.O_RDWR, lambda fd: os.pwrite(fd, b"x", 0)),
    "write only": (os.O_WRONLY, lambda fd: os.pwrite(fd, b"x", 0)),
    "append": (os.O_RDWR | os.O_APPEND, lambda fd: os.write(fd, b"x")),
    "store": (os.O_RDWR, store),
    "cut": (os.O_RDWR, lambda fd: os.ftruncate(fd, 10)),
    "open": (os.O_RDWR | os.O_TRUNC, lambda fd: None),
    "allocate": (os.O_RDWR, allocate),
    "own nothing": (os.O_RDONLY, lambda fd: os.chown(fd, -1, -1)),
    "own it": (os.O_RDONLY, lambda fd: os.chown(fd, -1, gid)),
}
for name in sorted(os.listdir(".")):
    flags, change = ways[name.split(",")[0]]
    try:
        fd = os.open(name, flags)
        change(fd)
        os.close(fd)
    except OSError as error:
        print(name, "refused with", error.errno)
"""
WAYS = ("write", "write only", "append", "store", "cut", "open", "allocate", "own nothing", "own it")
RUNS_AS_ROOT = bytes.fromhex("0100000200040000000000000000000000000000")
"""Value of security.capability that grants CAP_NET_BIND_SERVICE to a program, see capabilities(7)."""


@pytest.mark.parametrize("caller", [(1234, 1234), (1002, 2002), (0, 0)])
def test_changed_programs_keep_the_same_privileges_as_on_the_host(tmp_path: Path, caller):
    with memory_mount(tmp_path / "ours") as mount:
        results = []
        (tmp_path / "theirs").mkdir()
        for top in (mount.directory, tmp_path / "theirs"):
            directory = top / "programs"
            directory.mkdir(mode=0o755)
            for way in WAYS:
                for mode in (0o4777, 0o2777, 0o6777, 0o2767, 0o777):
                    # if a program has both, the kernel removes the capabilities before we can refuse
                    for capable in (False, True) if mode == 0o777 or way != "own nothing" else (False,):
                        program = directory / f"{way},{mode:o},{capable}"
                        program.write_bytes(bytes(5000))
                        os.chown(program, 1234, 2002 if mode == 0o2767 else 1234)
                        program.chmod(mode)
                        if capable:
                            os.setxattr(program, "security.capability", RUNS_AS_ROOT)
            command = [sys.executable, "-I", "-c", CHANGE, *map(str, caller)]
            done = subprocess.run(command, cwd=directory, check=True, timeout=60, capture_output=True, text=True)
            left = [f"{file.name} has {file.stat().st_mode:o} {os.listxattr(file)}" for file in directory.iterdir()]
            results.append({*done.stdout.splitlines(), *left})
        assert results[0] - results[1] == results[1] - results[0] == set()
