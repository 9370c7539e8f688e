"""The original's ioctls, as commands that run on real mounts."""

import contextlib
import errno
import hashlib
import json
import mmap
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scoutfs.ioctl.client import MountedPath
from tests.mounted.cluster import BIN, Cluster, Mount, Volume, cluster_in, wait_until
from tests.mounted.test_writing import PROJECT, assert_undamaged, run
from tests.mounted.warm import warm_server

ORDER = "meta_seq,data_seq,data_version,online_blocks,offline_blocks,ctime,crtime,size,retention,project_id"
FAST = ("quorum_heartbeat_timeout_ms=2000", "wait=30")


@pytest.fixture
def volume(cluster: Cluster) -> Iterator[Volume]:
    """A volume with one member; checked for damage at the end."""
    made = cluster.volume(1, loop=False)
    yield made
    cluster.clean_up()
    assert_undamaged(made)


@pytest.fixture(scope="module")
def mounts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Mount]]:
    """Two mounts of one volume, which is checked for damage at the end."""
    with contextlib.contextmanager(cluster_in)(tmp_path_factory.mktemp("ioctls")) as cluster:
        made = cluster.volume(1, loop=False)
        yield [cluster.mount(made, 0, *FAST), cluster.mount(made, None, "wait=30")]
        cluster.clean_up()
        assert_undamaged(made)


def scoutfs(*words: str | Path, status: int = 0, input: str = "", **how: object) -> str:
    """Run a command; return its output, or its standard error if it is expected to fail."""
    if input or how:
        command = [BIN / "scoutfs", *map(str, words)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, input=input, check=False, **how)
    else:
        done = warm_server().run(["scoutfs", *map(str, words)], os.environ, {}, "", timeout=60)
    assert done.returncode == status, done.stderr
    return done.stderr if status else done.stdout


def refusal(call) -> int | None:
    """Return the error number that a call raises, None if it succeeds."""
    try:
        call()
    except OSError as error:
        return error.errno
    return None


def test_quota_rules_apply_on_all_nodes(mounts: list[Mount]):
    first, second = mounts
    file = first.directory / "file"
    file.write_text("before")
    os.setxattr(file, "scoutfs.totl.used.7.8.9", b"100")
    # only committed totals count
    fd = os.open(file, os.O_RDONLY)
    os.fsync(fd)
    os.close(fd)
    assert refusal((second.directory / "allowed").touch) is None
    creates, writes = "  1 7,L,- 8,L,- 9,L,- I 1 C", "  2 7,L,- 8,L,- 9,L,- D 100 -"
    scoutfs("quota-add", "-p", first.directory, "-r", creates)
    scoutfs("quota-add", "-p", second.directory / "file", "-r", writes)
    for mount in mounts:
        assert scoutfs("quota-list", "-p", mount.directory) == f"{writes}\n{creates}\n"
        # cached totals may be 5 s old
        path = mount.directory / "new"
        wait_until(lambda path=path: refusal(path.touch) == errno.EDQUOT, f"a refusal by {mount.directory.name}")
        assert refusal(lambda mount=mount: (mount.directory / "file").write_text("after")) == errno.EDQUOT
    rules = scoutfs("quota-wipe", "-p", ".", cwd=first.directory)
    assert rules == f"{writes}\n{creates}\n"
    assert scoutfs("quota-list", env={**os.environ, "SCOUTFS_MOUNT_PATH": str(first.directory)}) == ""
    for mount in mounts:
        assert refusal(lambda mount=mount: (mount.directory / "file").write_text("after")) is None
        assert refusal((mount.directory / f"new.{mount.directory.name}").touch) is None
    scoutfs("quota-restore", "-p", first.directory, input=rules)
    listed = scoutfs("quota-list", "--json", "-p", second.directory)
    assert [json.loads(line)["limit"] for line in listed.splitlines()] == [100, 1]
    errors = scoutfs("quota-add", "-p", first.directory, "-r", creates, status=1)
    assert errors == "the rule already exists\nscoutfs: quota-add failed: File exists (17)\n"
    scoutfs("quota-del", "-p", first.directory, "-r", writes)
    assert scoutfs("quota-wipe", "-p", second.directory) == f"{creates}\n"


def test_retained_files_cannot_be_changed(mounts: list[Mount]):
    first, second = mounts
    (first.directory / "kept").write_text("contents")
    (first.directory / "other").write_text("other")
    scoutfs("set-attr-x", "-t", "1", first.directory / "kept")
    for mount in mounts:
        kept = mount.directory / "kept"
        changes = {
            "write": lambda kept=kept: kept.write_text("x"),
            "truncate": lambda kept=kept: os.truncate(kept, 1),
            "chmod": lambda kept=kept: kept.chmod(0o600),
            "unlink": lambda kept=kept: kept.unlink(),
            "rename": lambda kept=kept: kept.rename(kept.with_name("moved")),
            "replace": lambda kept=kept: kept.with_name("other").rename(kept),
            "xattr": lambda kept=kept: os.setxattr(kept, "user.x", b""),
        }
        assert {name: refusal(change) for name, change in changes.items()} == dict.fromkeys(changes, errno.EPERM)
        assert kept.read_text() == "contents"
        assert scoutfs("get-attr-x", "-t", kept) == "1\n"
    assert "is retained" in scoutfs("set-attr-x", "-p", "7", second.directory / "kept", status=1)
    scoutfs("set-attr-x", "-t", "0", second.directory / "kept")
    (first.directory / "kept").unlink()


def test_earlier_stores_through_a_mapping_are_retained(mounts: list[Mount]):
    """Later stores are refused and stay invisible."""
    first, second = mounts
    path = first.directory / "mapped"
    path.write_bytes(b"nothing")
    with MountedPath(path) as asked, open(path, "r+b") as file, mmap.mmap(file.fileno(), 7) as mapped:
        mapped[:] = b"earlier"
        # a command would inherit the descriptor and close it, which makes the kernel write back everything
        asked.set_attributes(retention=True)
        mapped.flush()
        assert (second.directory / "mapped").read_bytes() == b"earlier"
        mapped[:] = b"behind."
        assert refusal(mapped.flush) == errno.EPERM
        wait_until(lambda: path.read_bytes() == mapped[:] == b"earlier", "the end of what was refused")
        asked.set_attributes(retention=False)


def test_new_files_get_the_project_of_their_directory(mounts: list[Mount]):
    first, second = mounts
    project = first.directory / "project"
    project.mkdir()
    scoutfs("set-attr-x", "-p", "17", project)
    (second.directory / "project" / "below").mkdir()
    (second.directory / "project" / "below" / "file").touch()
    os.symlink("x", project / "link")
    for name in ("below", "below/file"):
        assert scoutfs("get-attr-x", "-p", project / name) == "17\n"
    assert scoutfs("get-attr-x", "-p", first.directory) == "0\n"


def test_changed_attributes_are_visible_immediately_on_all_nodes(mounts: list[Mount]):
    paths = [mount.directory / "archived" for mount in mounts]
    paths[0].touch()
    assert [path.stat().st_size for path in paths] == [0, 0]
    scoutfs("set-attr-x", "-v", "3", "-s", "5K", "-c", "1000000000.7", "-r", "1.25", paths[0])
    for path in paths:
        assert (path.stat().st_size, path.stat().st_ctime_ns) == (5120, 10**18 + 7)
        shown = dict(line.split(": ") for line in scoutfs("get-attr-x", path).splitlines())
        assert ",".join(shown) == ORDER
        assert (shown["size"], shown["ctime"], shown["crtime"]) == ("5120", "1000000000.7", "1.25")
        assert json.loads(scoutfs("get-attr-x", "--json", "-r", path)) == {"crtime": "1.000000025"}


def test_requests_that_users_may_send(mounts: list[Mount]):
    mount = mounts[0]
    (mount.directory / "secret").mkdir(mode=0o700)
    for name in ("secret/file", "public"):
        (mount.directory / name).touch()
    assert as_user(mount, "get_attr_x", "-s", "public") == (0, "0\n")
    assert as_user(mount, "get_attr_x", "secret/file")[0] == 1
    assert as_user(mount, "set_attr_x", "-p", "7", "public")[0] == 1
    assert as_user(mount, "quota_list")[0] == 1
    assert scoutfs("get-attr-x", "-p", mount.directory / "public") == "0\n"


AS_USER = """
import os, sys
from scoutfs import cli
tool = cli.load(sys.argv[1].replace("_", "-"))
os.setgroups([1234])
os.setresgid(1234, 1234, 1234)
os.setresuid(1234, 1234, 1234)
sys.exit(tool(sys.argv[2:]))
"""


def as_user(mount: Mount, *words: str) -> tuple[int, str]:
    """Run a command in the root of a mount as an unprivileged user; return its status and output."""
    # the user cannot traverse the directories above, and maybe not reach the interpreter: both are open already
    done = subprocess.run(
        [sys.executable, "-c", AS_USER, *words],
        cwd=mount.directory,
        env={**os.environ, "PYTHONPATH": str(PROJECT)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert "Traceback" not in done.stderr, done.stderr
    return done.returncode, done.stdout


def test_requests_without_a_mount_that_serves_them(cluster: Cluster, volume: Volume, tmp_path: Path):
    assert "no ScoutFS volume is mounted here" in scoutfs("quota-list", "-p", tmp_path, status=1)
    assert "No such file" in scoutfs("get-attr-x", tmp_path / "absent", status=1)
    mount = cluster.mount(volume, 0, *FAST)
    os.mkfifo(mount.directory / "fifo")
    assert "not a regular file or directory" in scoutfs("get-attr-x", mount.directory / "fifo", status=1)
    assert scoutfs("stat", "-s", "type", mount.directory / "fifo") == "fifo\n"
    mount.umount()
    assert cluster.links() == []
    mount = cluster.mount(volume, None, "ro,norecovery")
    assert "the volume is mounted read-only" in scoutfs("sync", "-p", mount.directory, status=1)


def contents_of(count: int) -> bytes:
    return b"".join(bytes([1 + number % 255]) * 4096 for number in range(count)) + b"end"


def test_readers_block_until_data_is_staged_and_get_the_right_bytes(mounts: list[Mount], tmp_path: Path):
    first, second = mounts
    contents, copy = contents_of(700), tmp_path / "copy"
    copy.write_bytes(contents)
    file = first.directory / "released"
    file.write_bytes(contents)
    before = file.stat()
    version = scoutfs("get-attr-x", "-v", file).strip()
    assert "has data version" in scoutfs("release", "-V", "99", file, status=1)
    scoutfs("release", "-V", version, file)
    assert scoutfs("get-attr-x", "-n", "-f", second.directory / "released") == "online_blocks: 0\noffline_blocks: 701\n"
    readers = [first.cluster.start("sha256sum", str(mount.directory / "released")) for mount in mounts]
    waiting = f"ino {before.st_ino} iblock 0 ops read\n"
    for mount in mounts:
        listing = ("data-waiting", "-p", mount.directory, "-I", "0", "-B", "0")
        wait_until(lambda listing=listing: scoutfs(*listing) == waiting, "a reader that waits")
    # staging through one mount also wakes readers on the other
    scoutfs("stage", "-V", version, "-l", "1M", copy, file)
    scoutfs("stage", "-V", version, "-o", "1M", tail_of(copy, 1 << 20), second.directory / "released")
    expected = hashlib.sha256(contents).hexdigest()
    for reader in readers:
        assert reader.communicate(timeout=60)[0].split()[0] == expected
    after = file.stat()
    assert (after.st_size, after.st_mtime_ns, after.st_ctime_ns) == (
        len(contents),
        before.st_mtime_ns,
        before.st_ctime_ns,
    )
    assert scoutfs("get-attr-x", "-v", file).strip() == version


def tail_of(path: Path, start: int) -> Path:
    tail = path.with_suffix(".tail")
    tail.write_bytes(path.read_bytes()[start:])
    return tail


def test_a_completely_offline_file(mounts: list[Mount], tmp_path: Path):
    first, second = mounts
    contents, copy = contents_of(10), tmp_path / "copy"
    copy.write_bytes(contents)
    (first.directory / "restored").touch()
    scoutfs("setattr", "-V", "7", "-s", len(contents), "-o", "-t", "1.5", "-r", "2.6", first.directory / "restored")
    reader = first.cluster.start("cat", str(second.directory / "restored"))
    found = {"ino": (second.directory / "restored").stat().st_ino, "offset": 0, "ops": ["read"]}
    listing = ("data-waiting", "--json", "-p", second.directory, "-I", "0", "-B", "0")
    wait_until(lambda: scoutfs(*listing) == json.dumps(found) + "\n", "a reader that waits")
    failing = ("-V", "7", "-F", "0", "-C", "1", "-O", "read", "-E", f"-{errno.ENOMEDIUM}")
    assert scoutfs("data-wait-err", "-p", second.directory, "-I", found["ino"], *failing) == (
        "data_wait_err found 1 waiters.\n"
    )
    assert "No medium found" in reader.communicate(timeout=60)[1]
    scoutfs("stage", "-V", "7", copy, second.directory / "restored")
    assert (first.directory / "restored").read_bytes() == contents


def test_pages_are_invalidated_when_a_request_changes_a_file(mounts: list[Mount], tmp_path: Path):
    directory, old = mounts[0].directory, contents_of(8)
    new, hole = bytes(reversed(old[: 8 * 4096])), bytes(4096)
    (directory / "kept").write_bytes(old)
    (directory / "given").write_bytes(new)
    with open(directory / "kept", "r+b") as file, open(directory / "given", "r+b") as given:
        assert (file.read(), given.read()) == (old, new)
        with mmap.mmap(file.fileno(), len(old)) as mapped, mmap.mmap(given.fileno(), len(new)) as source:
            version = scoutfs("get-attr-x", "-v", directory / "kept").strip()
            mapped[0] = 200
            # the store changes the data version, which the archive does not have
            assert "has data version" in scoutfs("release", "-V", version, directory / "kept", status=1)
            assert mapped[:2] == b"\xc8\x01"
            os.truncate(directory / "kept", 0)
            os.truncate(directory / "kept", len(old))
            assert mapped[:4096] == hole
            source[1] = 201
            scoutfs(
                "move-blocks",
                directory / "given",
                "-f",
                "0",
                "-l",
                len(new),
                directory / "kept",
                "-t",
                "0",
            )
            assert (mapped[: len(new)], source[:]) == (new[:1] + b"\xc9" + new[2:], bytes(len(new)))


def test_partial_changes_of_a_failed_request_are_invalidated(mounts: list[Mount]):
    directory = mounts[0].directory
    with open(directory / "pieces", "wb", buffering=0) as file:
        for number in range(40):
            os.pwrite(file.fileno(), b"x" * 4096, number * 8192)
    (directory / "to").touch()
    run("fallocate", "-n", "-o", "200K", "-l", "4K", directory / "to")
    assert (directory / "to").stat().st_size == 0
    everything = ("-f", "0", "-l", (directory / "pieces").stat().st_size, directory / "to", "-t", "0")
    assert "can only be moved into a hole: extent 50+1 overlaps" in scoutfs(
        "move-blocks", directory / "pieces", *everything, status=1
    )
    size = int(scoutfs("get-attr-x", "-s", directory / "to"))
    assert (directory / "to").stat().st_size == size > 0
    assert (directory / "to").read_bytes() == (b"x" * 4096 + bytes(4096)) * (size // 8192) + b"x" * 4096


def test_requests_answered_from_items(mounts: list[Mount]):
    directory = mounts[0].directory / "items"
    directory.mkdir()
    (directory / "file").touch()
    os.link(directory / "file", directory / "second name")
    os.setxattr(directory / "file", "scoutfs.hide.secret", b"")
    os.setxattr(directory / "file", b"scoutfs.hide.\xff", b"")
    found = scoutfs("list-hidden-xattrs", directory / "file").splitlines()
    assert sorted(found) == ["scoutfs.hide.?", "scoutfs.hide.secret"]
    ino, dir_ino = (directory / "file").stat().st_ino, directory.stat().st_ino
    entries = scoutfs("get-referring-entries", "-p", directory, ino)
    assert entries == f"dir {dir_ino} pos 2 type 8 name file\ndir {dir_ino} pos 3 type 8 name second name\n"
    assert scoutfs("get-allocated-inos", "-p", directory, "-i", ino, "-s") == f"{ino}\n"
    assert str(ino) in scoutfs("get-allocated-inos", "-p", directory, "-i", ino // 1024 * 1024).split()


WAITS = """
import os, sys
path, at, writes = sys.argv[1], int(sys.argv[2]), len(sys.argv) > 3
file = os.open(path, os.O_RDWR)
os.posix_fadvise(file, 0, 0, os.POSIX_FADV_RANDOM)
print("open", flush=True)
sys.stdin.readline()
print(os.pread(file, 1, 0) + os.pread(file, 1, os.fstat(file).st_size - 1), flush=True)
print(os.pwrite(file, b"new", at) if writes else os.pread(file, 3, at), flush=True)
"""


@pytest.mark.parametrize("writes", [False, True])
def test_locked_pages_do_not_block_staging(mounts: list[Mount], tmp_path: Path, writes: bool):
    """A reader that opened the file before the release keeps pages locked, between other cached pages."""
    first, second = mounts
    contents, copy = contents_of(767), tmp_path / "copy"
    path = first.directory / f"partly-{writes}"
    path.write_bytes(contents)
    copy.write_bytes(contents[1 << 20 : 2 << 20])
    at = (1 << 20) + 5000
    command = [sys.executable, "-c", WAITS, path, str(at), *(["write"] if writes else [])]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as waiting:
        try:
            assert waiting.stdout.readline() == "open\n"
            middle = ("-V", scoutfs("get-attr-x", "-v", path).strip(), "-o", "1M", "-l", "1M")
            scoutfs("release", *middle, second.directory / path.name)
            waiting.stdin.write("\n")
            waiting.stdin.flush()
            assert waiting.stdout.readline() == "b'\\x01d'\n"
            listing = ("data-waiting", "-p", first.directory, "-I", "0", "-B", "0")
            wait_until(lambda: scoutfs(*listing) != "", "a blocked request")
            scoutfs("stage", *middle, copy, second.directory / path.name)
            assert waiting.communicate(timeout=30)[0] == ("3\n" if writes else f"{contents[at : at + 3]}\n")
        finally:
            waiting.kill()
    expected = contents[:at] + (b"new" if writes else contents[at : at + 3]) + contents[at + 3 :]
    assert [(mount.directory / path.name).read_bytes() == expected for mount in mounts] == [True, True]


STORES_AND_TRUNCATES = """
import mmap, os, sys
file = os.open(sys.argv[1], os.O_RDWR)
os.posix_fadvise(file, 0, 0, os.POSIX_FADV_RANDOM)
mapped = mmap.mmap(file, 4096)
mapped.madvise(mmap.MADV_RANDOM)
print(mapped[:3], flush=True)
sys.stdin.readline()
mapped[:3] = b"new"
os.truncate(file, 5000)
"""


def test_a_truncate_does_not_block_staging(mounts: list[Mount], tmp_path: Path):
    """While the truncate is blocked, the kernel writes back no page of the file, even if its lock is revoked."""
    first, second = mounts
    path, copy = first.directory / "shorter", tmp_path / "copy"
    path.write_bytes(b"old" + bytes(4093) + b"x" * 4096)
    copy.write_bytes(b"x" * 4096)
    command = [sys.executable, "-c", STORES_AND_TRUNCATES, path]
    # not in a `with` statement, which would wait for its end even if the test fails
    waiting = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert waiting.stdout.readline() == "b'old'\n"
    end = ("-V", scoutfs("get-attr-x", "-v", path).strip(), "-o", "4K", "-l", "4K")
    scoutfs("release", *end, second.directory / path.name)
    waiting.stdin.write("\n")
    waiting.stdin.close()
    listing = ("data-waiting", "-p", first.directory, "-I", "0", "-B", "0")
    wait_until(lambda: "change_size" in scoutfs(*listing), "a truncation that waits")
    scoutfs("stage", *end, copy, second.directory / path.name)
    assert waiting.wait(timeout=30) == 0
    waiting.stdout.close()
    expected = b"new" + bytes(4093) + b"x" * 904
    assert [(mount.directory / path.name).read_bytes() == expected for mount in mounts] == [True, True]


def test_requests_see_uncommitted_changes_of_other_nodes(mounts: list[Mount]):
    """Requests on one mount see uncommitted changes of another."""
    first, second = mounts
    directory = first.directory / "questions"
    directory.mkdir()
    (directory / "file").write_bytes(b"x" * 5000)
    there = second.directory / "questions" / "file"
    ino = there.stat().st_ino
    assert scoutfs("ino-path", "-p", second.directory, ino) == "questions/file\n"
    shown = dict(line.split(maxsplit=1) for line in scoutfs("stat", there).splitlines())
    assert (shown["ino"], shown["size"], shown["online_blocks"]) == (str(ino), "5000", "2")
    assert scoutfs("stat", "-s", "size", second.directory, "questions/file") == "5000\n"
    assert "No such file" in scoutfs("stat", second.directory, "questions/absent", status=1)
    run("fallocate", "-n", "-o", "8K", "-l", "1M", there)
    extents = scoutfs("get-fiemap", "-L", directory / "file").splitlines()
    assert (extents[1:], extents[0].endswith("length: 2 flags: ...")) == (
        ["1: offset: 2 length: 256 flags: .UL", "extents: 2"],
        True,
    )
    assert (directory / "file").read_bytes() == b"x" * 5000
    run("fallocate", "-l", "20K", there)
    assert (directory / "file").read_bytes() == b"x" * 5000 + bytes(20480 - 5000)
    for mount in mounts:
        scoutfs("sync", "-p", mount.directory)
    answers = [dict(line.split() for line in scoutfs("statfs", "-p", m.directory).splitlines()) for m in mounts]
    assert [answer["rid"] for answer in answers] == [mount.rid for mount in mounts]
    assert scoutfs("statfs", "-s", "fsid", "-p", directory) == first.read("fsid")
    total = int(scoutfs("statfs", "-s", "total_data_blocks", "-p", directory))
    assert scoutfs("df", "-p", directory).splitlines()[2].split()[:3] == ["Data", "4KB", str(total)]
    walked = scoutfs("walk-inodes", "-p", directory, "meta_seq", "0", "-1").splitlines()
    assert str(ino) in [line.split()[-1] for line in walked]


def test_commands_see_very_recent_changes(mounts: list[Mount], tmp_path: Path):
    first, second = (mount.directory for mount in mounts)
    new = first / "moment"
    for name, writer in (("a", first), ("b", second)):
        (writer / "moment" / name).mkdir(parents=True)
        (writer / "moment" / name / "file").write_text(f"{name}\n")
        assert scoutfs("ls", new).split()[-1] == name
        assert scoutfs("cat", new / name / "file") == f"{name}\n"
    assert scoutfs("cat", new / "b/file", new / "a/file") == "b\na\n"
    assert scoutfs("ls", new / "a", new / "b") == "/moment/a:\nfile\n\n/moment/b:\nfile\n"
    assert scoutfs("ls", new, "a") == "file\n", "another word is a path below the first one"
    assert scoutfs("stat", "-s", "size", new / "a/file", new / "b").split() == ["2", "4"]
    assert scoutfs("find", new / "a", new / "b", "-type", "f").split() == ["/moment/a/file", "/moment/b/file"]
    scoutfs("cp", "-r", new / "a", new / "b", tmp_path)
    scoutfs("cp", new / "a/file", tmp_path / "single")
    found = {str(path.relative_to(tmp_path)): path.read_text() for path in tmp_path.rglob("*") if path.is_file()}
    assert found == {"a/file": "a\n", "b/file": "b\n", "single": "a\n"}


def test_a_mounted_volume_can_grow(cluster: Cluster):
    slots = cluster.slot_addresses(1)
    devices = [str(cluster.image(name, 40 << 30)) for name in ("meta", "data")]
    cluster.run("mkfs.scoutfs", "-Q", f"0,{slots[0]}", "-A", "-m", "20G", "-d", "20G", *devices)
    volume = Volume(devices[1], slots, devices[0])
    mount = cluster.mount(volume, 0, *FAST)
    blocks = ("statfs", "-p", mount.directory, "-s", "total_data_blocks")
    assert int(scoutfs(*blocks)) == (20 << 30) // 4096
    for wrong in ("10G", "41G"):
        assert "cannot shrink, and cannot exceed" in scoutfs(
            "resize-devices", "-p", mount.directory, "-d", wrong, status=1
        )
    scoutfs("resize-devices", "-p", mount.directory, "-m", "30G", "-d", "40G")
    assert int(scoutfs(*blocks)) == (40 << 30) // 4096
    for device in devices:
        os.truncate(device, 80 << 30)
    grown = "metadata: 80 GiB, was 30 GiB\ndata: 80 GiB, was 40 GiB\n"
    assert scoutfs("resize-devices", "-p", mount.directory) == grown
    assert "already uses the whole device" in scoutfs("resize-devices", "-p", mount.directory)
    assert int(scoutfs(*blocks)) == (80 << 30) // 4096
    for number in range(20):
        with open(mount.directory / str(number), "wb") as file:
            file.write(b"contents")
            os.fsync(file.fileno())
    assert mount.read("errors") == ""
    mount.umount()
    assert_undamaged(volume)
