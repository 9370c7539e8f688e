"""The service on its own: copies, the marks of used space, a full volume, and quotas."""

import errno
import json
import mmap
import os
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from scoutfs.api import MountedVolume
from tests.mounted.archive.site import MIB, Site, inode_of, read
from tests.mounted.cluster import Cluster, at_once, wait_until

pytestmark = pytest.mark.slow


def test_files_are_copied_at_rest_and_the_oldest_are_released(cluster: Cluster):
    site = Site(cluster, size="100M")
    paths = [site.file(f"f{number}", 4 * MIB)[0] for number in range(10)]
    small, _ = site.file("small", 1000)
    for age, path in enumerate([small, *paths], 1):
        os.truncate(path, path.stat().st_size)  # frees preallocated blocks
        os.utime(path, (age, age))
    site.init("release-to=22%")
    assert "systemctl enable" in site.status()["problems"][0]
    site.serve()
    wait_until(lambda: site.status()["files"]["new"] == 11 and not site.status()["problems"], "the count")
    assert (site.status()["bytes"]["new"], site.status()["oldest_path"]) == (40 * MIB + 1000, str(paths[0]))
    assert "scoutfs_archive_oldest_uncopied_seconds" in cluster.run("scoutfs", "metrics", str(site.root)).stdout
    site.archive("set", site.root, "copy-after=1s")
    wait_until(lambda: site.status()["files"]["copied"] == 11, "the copies", 60)
    site.archive("set", site.root, "release-above=35%")
    wait_until(lambda: site.status()["bytes"]["offline"] == 20 * MIB, "the release", 60)
    assert [path for path in [small, *paths] if inode_of(path).offline_blocks] == paths[:5]
    assert site.status()["oldest_age_secs"] is None


def test_programs_write_and_read_more_than_the_volume_holds(cluster: Cluster):
    def write(root: Path, way: str) -> None:
        for number in range(3):
            files[f"{way}{number}"] = data = os.urandom(7 * MIB + 1)
            with (root / f"{way}{number}").open("ab" if way == "append" else "w+b", buffering=0) as file:
                if way == "fallocate":
                    os.posix_fallocate(file.fileno(), 0, len(data))
                if way == "map":
                    file.truncate(len(data))
                    with mmap.mmap(file.fileno(), 0) as mapping:
                        mapping[:] = data
                else:
                    assert file.write(data) == len(data)
                os.fsync(file)

    def compare(root: Path, names: list[str]) -> None:
        assert [name for name in names if read(root / name) != files[name]] == []

    site, files = Site(cluster, size="48M").init(), dict[str, bytes]()
    other = cluster.mount(site.volume, None, "wait=60")
    site.serve(), site.serve(other)
    write(site.root, "first")
    for ways in ("cached", "append"), ("fallocate", "map"):
        at_once(partial(write, site.root, ways[0]), partial(write, other.directory, ways[1]))
    at_once(partial(compare, site.root, list(files)[::2]), partial(compare, other.directory, list(files)[1::2]))
    # a write needs its whole file online
    assert "No space" in cluster.run("dd", "if=/dev/zero", f"of={site.root}/huge", "bs=1M", check=False).stderr
    compare(other.directory, ["first0"])
    site.archive("pin", site.root / "first0")
    assert "does not fit" in site.refusal("recall", site.root / "huge")
    compare(other.directory, ["first1"])
    cluster.umount_all([site.mount, other])
    cluster.run("fsck.scoutfs", "-n", str(site.volume.metadev), site.volume.device)


def test_neither_preallocated_files_nor_an_unreadable_pack_stop_writers(cluster: Cluster):
    site = Site(cluster, size="16M").init()
    path, data = site.file("old", 8 * MIB, "copy")
    (pack := site.pack_of(path)).unlink()
    pack.symlink_to("/proc/self/mem")  # reads fail with EIO
    site.serve()
    for name in "abc":
        cluster.run("fallocate", "-l", "10M", str(site.root / name))
    assert read(path) == data


def test_stores_to_a_mapping_wait_for_space_and_for_the_whole_file(cluster: Cluster):
    def store(size: int, byte: int) -> int:
        """Fill the file without msync, while the other node keeps taking its lock; return the exit status."""
        with path.open("r+b") as file:
            if size != path.stat().st_size:
                file.truncate(size)
            program = f"import mmap; mmap.mmap(0, 0)[:] = bytes([{byte}]) * {size}"
            writer = subprocess.Popen([sys.executable, "-ISc", program], stdin=file)
        try:
            wait_until(lambda: (other.directory / path.name).stat() and writer.poll() is not None, "the stores", 200)
        finally:
            writer.kill()
        return writer.wait()

    site = Site(cluster, size="16M").init()
    other = cluster.mount(site.volume, None, "wait=60")
    cluster.run("fallocate", "-l", "14M", str(site.root / "filler"))
    site.serve(), site.serve(other)
    (path := site.root / "mapped").touch()
    for byte in (1, 2):
        assert store(6 * MIB, byte) == 0
        assert set(read(other.directory / path.name)) == {byte}
        site.archive("release", path)
    assert store(20 * MIB, 3) == -signal.SIGBUS


def test_holes_cached_before_mapping_accept_stores_on_a_full_volume(cluster: Cluster):
    site = Site(cluster, size="16M").init()
    site.serve()
    with (path := site.root / "mapped").open("w+b") as file:
        file.truncate(4 * MIB)
        read(path)
        cluster.run("fallocate", "-l", "7M", str(site.root / "first"))
        cluster.run("fallocate", "-l", "7M", str(site.root / "second"))
        with mmap.mmap(file.fileno(), 0) as mapping:
            mapping[:] = data = os.urandom(4 * MIB)
            mapping.flush()
    site.archive("release", path)
    assert read(path) == data


def test_a_file_that_can_be_mapped_gets_no_page_while_it_is_partly_offline(cluster: Cluster):
    site = Site(cluster).init()
    path, _ = site.file("file")
    os.truncate(path, 20 * MIB)
    site.archive("release", path)
    site.serve()
    for flags, stays_offline in (os.O_RDONLY, True), (os.O_RDWR, False):
        with open(os.open(path, flags), "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapping:
            assert mapping[19 * MIB] == 0
            assert bool(inode_of(path).offline_blocks) == stays_offline


def test_a_sparse_mapping_keeps_only_the_blocks_that_it_stores_to(cluster: Cluster):
    cluster.constants["scoutfs.mount.handlers.space_waits.GRACE"] = 0.5
    site = Site(cluster, size="48M").init()
    with (path := site.root / "sparse").open("w+b") as file:
        file.truncate(100 * MIB)
        program = "import mmap; mmap.mmap(0, 0)[:: 1 << 20] = bytes(range(1, 101))"
        subprocess.run([sys.executable, "-ISc", program], stdin=file, check=True, timeout=200)
    with MountedVolume(site.root) as volume:
        wait_until(lambda: sum(it.length for it in volume.extents(path.stat().st_ino)) == 100, "the end of the loans")
    cluster.run("dd", "if=/dev/zero", f"of={site.root}/filler", "bs=1M", check=False)
    with path.open("r+b"):  # on a full volume
        assert read(path)[::MIB] == bytes(range(1, 101))
    with path.open("r+b") as file:
        os.pread(file.fileno(), 1, 99 * MIB + 8192)
        program = "import mmap; mmap.mmap(0, 0)[:4 << 20] = bytes(4 << 20)"
        assert subprocess.run([sys.executable, "-ISc", program], stdin=file, timeout=200).returncode == -signal.SIGBUS
    site.mount.umount()
    cluster.run("fsck.scoutfs", "-n", str(site.volume.metadev), site.volume.device)


def test_only_the_largest_writer_fails_if_the_files_do_not_all_fit(cluster: Cluster):
    site = Site(cluster, size="16M").init()
    site.file("large", 9 * MIB)
    append = "dd", "if=/dev/zero", "bs=1M", "count=9", "oflag=append", "conv=notrunc"
    writers = [cluster.start(*append, f"of={site.root / name}") for name in ("large", "small")]
    site.serve()
    assert ["No space" in writer.communicate(timeout=200)[1] for writer in writers] == [True, False]


def test_writers_do_not_wait_forever_without_a_service(cluster: Cluster):
    cluster.constants["scoutfs.mount.handlers.space_waits.GRACE"] = 0.5
    site = Site(cluster, size="16M").init()
    assert "No space" in cluster.run("dd", "if=/dev/zero", f"of={site.root}/huge", "bs=1M", check=False).stderr


def test_quotas_count_without_an_archive(cluster: Cluster):
    def quota(*words: str) -> str:
        return cluster.run("scoutfs", "quota", words[0], str(site.root), *words[1:], check=words[0] == "set").stdout

    def used() -> dict[tuple[str, int], tuple[int, int]]:
        rows = map(json.loads, quota("report", "--json").splitlines())
        return {(row["kind"], row["id"]): (row["bytes"], row["inodes"]) for row in rows}

    def is_refused(path: Path) -> bool:
        try:
            with path.open("ab", buffering=0) as file:
                return not file.write(bytes(4096))
        except OSError as error:
            return error.errno == errno.EDQUOT

    cluster.constants["scoutfs.client.volume.quotas.TOTALS_AGE"] = 0.2
    cluster.constants["scoutfs.client.volume.transactions.COMMIT_INTERVAL"] = 0.5
    cluster.constants["scoutfs.server.trees.idle_nodes.RENEWAL_INTERVAL"] = 0.5
    site = Site(cluster)
    (project := site.root / "project").mkdir()
    cluster.run("scoutfs", "set-attr-x", "-p", "17", str(project))
    (small, _), (outside, _) = site.file("project/small", 1), site.file("outside", 1)
    quota("set", "--project", "17", "2052K")
    # its rule ranks higher, and must not hide that of the project
    quota("set", "--user", "root", "1T", "--inodes", "5")
    site.serve()
    wait_until(lambda: used().get(("project", 17)) == (4096, 2), "the first count")
    (project / "large").touch()
    cluster.run("fallocate", "--keep-size", "-l", "2M", str(project / "large"))
    assert is_refused(small)
    wait_until(lambda: used() == {("project", 17): (2 * MIB + 4096, 3), ("user", 0): (2 * MIB + 8192, 5)}, "the count")
    assert (is_refused(outside), is_refused(site.root / "sixth"), "reached" in quota("report")) == (False, True, True)
    os.chown(outside, 7, 7)
    (project / "large").unlink()
    wait_until(lambda: used() == {("project", 17): (4096, 2), ("user", 0): (4096, 3), ("user", 7): (8192, 1)}, "less")
    assert not is_refused(small)
    quota("set", "--user", "0", "0", "--inodes", "0")
    assert list(used()) == [("project", 17)]
