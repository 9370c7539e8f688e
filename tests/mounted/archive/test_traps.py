"""Ways in which an archiver could lose bytes or hang a program, on one volume with two nodes."""

import errno
import mmap
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scoutfs.api import MountedVolume
from tests.mounted.archive.site import MIB, Site, inode_of, read
from tests.mounted.cluster import BIN, cluster_in, wait_until


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    for cluster in cluster_in(tmp_path_factory.mktemp("archive")):
        made = Site(cluster, "user_archive").init()
        made.serve()
        yield made


@pytest.fixture(scope="module")
def other(site: Site) -> Path:
    site.serve(mount := site.cluster.mount(site.volume, None, "wait=60"))
    return mount.directory


def sparse(path: Path) -> bytes:
    with path.open("wb") as file:
        for offset in (8192, 3 * MIB - 100, 5 * MIB):
            os.pwrite(file.fileno(), os.urandom(5000), offset)
        os.posix_fallocate(file.fileno(), 0, 4 * MIB)
        file.truncate(7 * MIB + 1)
    return path.read_bytes()


def as_user(*words: object) -> subprocess.CompletedProcess[str]:
    """Run `scoutfs` as a user who can reach this checkout."""
    user = "--reuid=1234 --regid=1234 --clear-groups --inh-caps=+dac_read_search --ambient-caps=+dac_read_search"
    command = ["setpriv", *user.split(), sys.executable, "-m", "scoutfs.cli", *map(str, words)]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)


@pytest.mark.smoke
@pytest.mark.parametrize("size", [1, 4096, MIB, MIB + 1, 21 * MIB + 5])
def test_a_recall_changes_nothing_and_logs_nothing(site: Site, other: Path, size: int):
    path, data = site.file(f"plain{size}", size)
    before = path.stat()
    site.archive("release", path)
    assert (site.state(path), inode_of(path).online_blocks) == ("offline", 0)
    assert read(other / path.name) == data
    assert (path.stat(), path.stat().st_ctime_ns, os.listxattr(path)) == (before, before.st_ctime_ns, [])
    assert site.state(path) == "copied"
    assert "offline" not in (other / ".scoutfs/log").read_text()


@pytest.mark.parametrize("side", ["copy", "volume"])
@pytest.mark.parametrize("offset", [8192, 6 * MIB], ids=["data", "hole"])
def test_new_bytes_under_the_old_version(site: Site, offset: int, side: str):
    """STAGE leaves what rot or the crash of a kernel host does: other bytes, but the same version and times."""
    original = sparse(path := site.root / f"staged{offset}{side}")
    data = bytearray(original)
    site.cluster.run("scoutfs", "set-attr-x", "-t", "1", str(path))
    site.archive("copy", path)
    data[offset : offset + 4096] = b"N" * 4096
    with MountedVolume(site.root) as volume:
        volume.stage(path.stat().st_ino, offset, b"N" * 4096, inode_of(path).data_version)
    assert "archive resolve" in site.refusal("release", path)
    assert (site.state(path), read(path) == data) == ("conflict", True)
    site.await_problem(f"{path}: it has different contents")
    site.archive("resolve", "--take", side, path)
    site.archive("release", path)
    assert (site.state(path), read(path) == (original if side == "copy" else data)) == ("offline", True)


def test_a_partly_offline_file_is_compared_too(site: Site):
    path, data = site.file("partly", action="release")
    with MountedVolume(site.root) as volume:
        volume.stage(path.stat().st_ino, 0, data[:4096], inode_of(path).data_version)
        site.archive("release", path)
        assert inode_of(path).online_blocks == 0
        volume.stage(path.stat().st_ino, 0, b"N" * 4096, inode_of(path).data_version)
    assert "different contents" in site.refusal("release", path)
    site.archive("resolve", "--take", "volume", path)
    assert (site.state(path), read(path) == b"N" * 4096 + data[4096:]) == ("copied", True)


@pytest.mark.parametrize(
    "script",
    [
        "fallocate -l 200000 $0",
        "fallocate -n -l 200000 $0",
        "fallocate -p -o 5000 -l 9000 $0",
        "truncate -s 50000 $0",
        "truncate -s 0 $0",
        "echo more >>$0",
        "echo over | dd of=$0 bs=1 seek=77 conv=notrunc",
        "ln $0 $0.2; rm $0; mv $0.2 $0",
    ],
)
def test_changes_to_an_offline_file(site: Site, other: Path, tmp_path: Path, script: str):
    path, data = site.file(tmp_path.name, action="release")
    (tmp_path / "model").write_bytes(data)
    for file in (other / path.name, tmp_path / "model"):
        site.cluster.run("sh", "-ec", script, str(file))
    assert inode_of(path).size == len(data) or not inode_of(path).offline_blocks
    site.archive("release", path)
    assert read(path) == read(tmp_path / "model")


@pytest.mark.parametrize("is_retained", [False, True])
def test_holes_and_preallocated_blocks(site: Site, is_retained: bool):
    data = sparse(path := site.root / f"sparse{is_retained}")
    blocks = 8 * inode_of(path).online_blocks  # the preallocated ones come back as holes
    site.cluster.run("scoutfs", "set-attr-x", "-t", str(int(is_retained)), str(path))
    with path.open("rb" if is_retained else "r+b"):
        site.archive("release", path)
    assert site.pack_of(path).stat().st_size < 50_000
    assert read(path) == data
    assert path.stat().st_blocks == blocks


def test_stores_to_mappings_on_both_nodes(site: Site, other: Path):
    path, data = site.file("mapped", action="copy")
    for root, byte in (site.root, b"a"), (other, b"b"):
        with (root / path.name).open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
            mapping[:9] = byte * 9
            site.archive("release", path)
            assert read(path) == byte * 9 + data[9:]


def test_an_offline_file_that_is_deleted_while_open(site: Site, other: Path):
    path, data = site.file("deleted", action="release")
    with (other / path.name).open("rb") as file:
        path.unlink()
        assert subprocess.run("cat", stdin=file, capture_output=True, timeout=60, check=True).stdout == data


def test_an_offline_program_runs(site: Site):
    site.archive("release", program := shutil.copy("/bin/echo", site.root))
    assert site.cluster.run(program, "hello").stdout == "hello\n"


def test_users_release_only_through_the_archiver(site: Site):
    (path, data), (foreign, _) = site.file("users"), site.file("foreign")
    os.chown(path, 1234, 1234)
    assert "scoutfs archive release" in as_user("release", "--any-version", path).stderr
    assert "CAP_SYS_ADMIN" in as_user("stage", "-V", inode_of(path).data_version, foreign, path).stderr
    done = as_user("archive", "release", path, foreign)
    assert (done.stdout.split()[0], "foreign: Permission denied" in done.stderr) == ("requested", True)
    wait_until(lambda: inode_of(path).offline_blocks and not os.listxattr(path), "the release", 60)
    assert as_user("archive", "recall", path).returncode == 0
    assert (site.state(path), read(path)) == ("copied", data)


@pytest.mark.parametrize("option", ["ro", "rw"])
def test_a_node_without_a_service(site: Site, option: str):
    (path, data), (lost, _) = site.file(f"good-{option}", 3 * MIB, "release"), site.file(f"lost-{option}")
    with MountedVolume(site.root) as volume:
        volume.release(lost.stat().st_ino, 0, 25 * 4096, inode_of(lost).data_version)
    site.cluster.run("scoutfs", "sync", str(site.root))
    mount = site.cluster.mount(site.volume, None, option, "wait=60", name=option)
    assert read(mount.directory / path.name) == data
    assert "Input/output error" in site.cluster.run("cat", str(mount.directory / lost.name), check=False).stderr
    site.await_problem(f"{lost}: it is offline, but has no copy")
    lost.unlink()
    mount.umount()


@pytest.mark.parametrize("damage", ["missing", "flipped", "cut"])
def test_a_bad_copy(site: Site, damage: str):
    (online, data), (offline, old) = (site.file(f"{damage}/{name}", 2 * MIB) for name in "ab")
    site.archive("copy", online.parent)
    site.archive("release", offline)
    good = (pack := site.pack_of(online)).read_bytes()
    pack.write_bytes(good[:MIB] if damage == "cut" else good.replace(data[:9], bytes(9)).replace(old[:9], bytes(9)))
    if damage == "missing":
        pack.unlink()
    site.archive("release", online)
    assert (site.state(online), read(online) == data) == ("offline", True)
    assert os.strerror(errno.EIO) in site.cluster.run("cat", str(offline), check=False).stderr
    site.await_problem(f"{offline}: its copy is")
    assert pack.name in site.refusal("verify", online.parent)
    pack.write_bytes(good)
    site.archive("verify", online.parent)
    assert (site.state(offline), read(offline) == old) == ("offline", True)


def test_readers_wait_for_an_unmounted_target(site: Site):
    (path, data), (new, _) = site.file("unmounted", action="release"), site.file("unmounted-new")
    site.target.rename(away := site.target.with_name("away"))
    site.target.mkdir()
    try:
        reader = site.cluster.start("cp", str(path), str(away.with_name("read")))
        site.await_problem("programs are waiting for the target")
        assert "mount the archive storage" in site.refusal("release", new)
        assert "mount the archive storage" in site.cluster.run("scoutfs", "status", str(site.root), check=False).stdout
    finally:
        away.rename(site.target)  # fails if anything was written there
    assert (reader.wait(60), read(away.with_name("read"))) == (0, data)


def test_tar_alone_gets_files_back(site: Site, tmp_path: Path):
    files = dict(
        site.file(f"tar/{name}", size) for name, size in (("a", 5), ("\udcff\n" + "n" * 200, 9), ("c", 21 * MIB))
    )
    files[site.root / "tar/sparse"] = sparse(site.root / "tar/sparse")
    site.archive("copy", site.root / "tar")
    for path, data in files.items():
        site.cluster.run("sh", "-c", f"cat {site.pack_of(path)}* | tar x -C {tmp_path}")
        assert (tmp_path / "tar" / path.name).read_bytes() == data


def test_not_even_root_can_bypass_the_archiver_to_release_a_file(site: Site):
    path, data = site.file("without-a-copy")
    for option in ("--any-version", f"-V{inode_of(path).data_version}"):
        done = site.cluster.run("scoutfs", "release", option, str(path), check=False)
        assert (done.returncode, "use scoutfs archive release" in done.stderr) == (1, True)
    assert read(path) == data


def test_pin_and_skip(site: Site):
    (pinned, _), (skipped, _) = site.file("pinned/below/file", action="release"), site.file("skipped/file")
    site.archive("pin", site.root / "pinned")
    site.archive("skip", site.root / "skipped")
    site.archive("copy", skipped)
    assert [site.refusal("release", it).split(": ")[3] for it in (pinned, skipped)] == ["it is pinned", "it is skipped"]
    assert [site.state(pinned), site.state(skipped)] == ["copied", "skipped"]
    site.archive("pin", own := site.file("pinned \x1b[2J\udcff itself")[0])
    for path in (pinned, skipped, own):
        advice = site.refusal("release", path).partition(", run ")[2].strip()
        assert advice.isprintable()
        site.cluster.run("bash", "-c", f"{BIN}/{advice}")
        site.archive("release", path)


def test_the_service_does_not_keep_a_mount_busy(site: Site):
    site.serve(mount := site.cluster.mount(site.volume, None, "wait=60", name="leaving"))
    wait_until((site.cluster.directory / f"run/archive/{mount.directory.stat().st_dev}.json").exists, "the service")
    mount.umount()
    assert mount.processes_gone()
