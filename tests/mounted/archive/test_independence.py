"""One file or user holds up nobody, and a command costs what it names."""

import contextlib
import gzip
import json
import os
import threading
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from scoutfs.archive.catalog import rows
from scoutfs.archive.files import marks
from scoutfs.archive.files.scanner import Ancestry
from scoutfs.archive.files.volume import ArchivedVolume
from tests.mounted.archive.servers import Exchange, Proxy, SeaweedFS
from tests.mounted.archive.site import MIB, Site, inode_of, read
from tests.mounted.cluster import Cluster, wait_until


@pytest.fixture(scope="module")
def proxy(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Proxy]:
    server = SeaweedFS(tmp_path_factory.mktemp("s3"))
    with contextlib.closing(server), Proxy(server.address).serving() as started:
        yield started


@contextlib.contextmanager
def held(proxy: Proxy, method: str, text: str) -> Iterator[threading.Event]:
    """Hold all requests whose path has a text; yield an event that is set at the first one."""
    reached, go = threading.Event(), threading.Event()

    def hold(exchange: Exchange) -> None:
        if exchange.method == method and text in exchange.path:
            reached.set()
            go.wait(25)  # the client gives up after 30 s, and then tries again

    with proxy.failing(hold):
        try:
            yield reached
        finally:
            go.set()


def site_on_s3(cluster: Cluster, proxy: Proxy, *settings: str) -> Site:
    site = Site(cluster)
    site.archive("init", site.root, f"s3://bucket/{os.urandom(8).hex()}", "--endpoint-url", proxy.url, *settings)
    return site


def scan_basis(site: Site) -> object:
    """Return the settings whose change makes the scanner begin anew."""
    with ArchivedVolume(str(site.root)) as volume:
        return volume.note("scan")["basis"]


@pytest.mark.slow
def test_a_long_upload_delays_no_other_copy_and_survives_collections(cluster: Cluster, proxy: Proxy):
    site = site_on_s3(cluster, proxy, "copy-after=1s", "keep-deleted=0")
    cluster.constants["scoutfs.archive.jobs.expiry.GRACE"] = 0
    site.serve()
    with held(proxy, "PUT", ".tar.0000001") as reached:
        large, data = site.file("large", 21 * MIB)
        assert reached.wait(100)
        small, _ = site.file("small")
        wait_until(lambda: site.state(small) == "copied", "the copy of the small file", 60)
        small.unlink()
        site.archive("undelete", small)
        for _ in range(2):
            assert json.loads(site.archive("collect", "--json", site.root).stdout)["condemned"] == 0
        assert site.state(large) == "new"
    wait_until(lambda: site.state(large) == "copied", "the copy of the large file", 100)
    site.archive("verify", large)
    assert read(large) == data


@pytest.mark.slow
def test_a_long_comparison_delays_no_other_release(cluster: Cluster, proxy: Proxy):
    site = site_on_s3(cluster, proxy)
    large, _ = site.file("large", 3 * MIB, "copy")
    with held(proxy, "GET", site.listed(large)["objects"][0]) as reached:
        release = cluster.fork("scoutfs", "archive", "release", str(large), constants=cluster.constants)
        assert reached.wait(100)
        site.file("small", action="release")
        site.archive("pin", large)
        assert release.poll() is None
    assert "it is pinned" in release.communicate(timeout=100)[1]
    assert not inode_of(large).offline_blocks


def test_attribute_changes_do_not_delay_a_copy(cluster: Cluster):
    def is_copied() -> bool:
        path.chmod(0o640)
        os.utime(path)
        return site.state(path) == "copied"

    site = Site(cluster).init("copy-after=3s")
    path, _ = site.file("file")
    site.serve()
    wait_until(is_copied, "the copy", 60)


def test_the_service_finds_its_lock_files_after_chown_and_mv(cluster: Cluster):
    site = Site(cluster).init()
    path, data = site.file("file", action="release")
    cluster.run("chown", "-R", "4711", str(site.root), check=False)  # the lock files are retained
    (site.root / ".scoutfs-archive").rename(site.root / "moved")
    (site.root / ".scoutfs-archive").symlink_to("nowhere")
    site.serve()
    assert read(path) == data
    site.file("other", action="release")


def test_pin_reads_only_the_files_that_it_names(cluster: Cluster):
    def await_new(count: int) -> None:
        site.file(f"new{count}")
        cluster.run("scoutfs", "sync", str(site.root))
        wait_until(lambda: site.status()["files"]["new"] == count, "the count", 60)

    site = Site(cluster).init()
    (tree := site.root / "tree").mkdir()
    path, _ = site.file("tree/file")
    site.serve()
    await_new(2)
    before = scan_basis(site)
    site.archive("skip", tree)
    wait_until(lambda: site.status()["files"]["skipped"] == 1, "the new state", 60)
    site.archive("pin", path)
    await_new(3)
    assert scan_basis(site) == before


def test_large_attributes_do_not_make_large_objects(cluster: Cluster):
    cluster.constants["scoutfs.archive.catalog.rows.BODY_MAX"] = body_max = rows.BODY_MAX // 32
    site = Site(cluster).init()
    for number in range(20):
        os.setxattr(site.file(f"tree/{number}", 10)[0], "user.large", os.urandom(60_000))
    site.archive("copy", site.root)
    site.archive("collect", site.root)
    sizes = [len(gzip.decompress(path.read_bytes())) for path in site.target.glob("catalog/*")]
    assert max(sizes) < 2 * body_max < sum(sizes) / 4


def test_deep_trees_cost_one_read_of_each_directory(cluster: Cluster, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("scoutfs.archive.files.scanner.DIRECTORIES_MAX", 50)
    monkeypatch.setattr("scoutfs.archive.files.scanner.DEPTH_MAX", 20)
    site = Site(cluster).init()
    files = [site.file(f"{number % 3}/{'d/' * 40}{number}", 0)[0] for number in range(30)]
    site.archive("skip", site.root / "1")
    with ArchivedVolume(str(site.root)) as volume:
        described = [volume.describe(path.stat().st_ino) for path in files]
        monkeypatch.setattr(volume, "describe", describe := Mock(wraps=volume.describe))
        ancestry = Ancestry(volume)
        assert [ancestry.rule(file) for file in described] == [b"", b"skip", b""] * 10
    assert describe.call_count <= 3 * 41 + 1


def test_a_copy_does_not_repeat_the_rows_of_directories(cluster: Cluster):
    def catalog_size() -> int:
        return sum(path.stat().st_size for path in site.target.glob("catalog/*"))

    site = Site(cluster).init()
    path, _ = site.file("large/file")
    os.setxattr(path.parent, "user.large", os.urandom(60_000))
    site.archive("collect", site.root)
    before = catalog_size()
    site.archive("copy", path)
    assert catalog_size() < before + 10_000


@pytest.mark.slow
def test_a_long_recall_on_a_full_volume_delays_no_other(cluster: Cluster, proxy: Proxy):
    def hold(exchange: Exchange) -> None:
        if pack in exchange.path:
            reached.set()
            go.wait(25)

    site = Site(cluster, size="64M")
    site.archive("init", site.root, "s3://bucket/full", "--endpoint-url", proxy.url)
    large, _ = site.file("large", 29 * MIB, "release")
    small, data = site.file("small", 20 * MIB, "release")
    for number in range(15):
        path, _ = site.file(f"filler{number}", 4 * MIB)
        os.truncate(path, 4 * MIB)  # frees preallocated blocks
    site.archive("copy", site.root)
    pack, reached, go = site.listed(large)["objects"][1], threading.Event(), threading.Event()
    with proxy.failing(hold), contextlib.ExitStack() as stack:
        stack.callback(go.set)
        recall = cluster.fork("scoutfs", "archive", "recall", str(large), constants=cluster.constants)
        assert reached.wait(100)
        wait_until(lambda: inode_of(large).online_blocks * 4096 >= 7 * MIB, "the first part of the recall", 60)
        site.archive("recall", small)
        assert recall.poll() is None
    assert (recall.wait(100), read(small) == data) == (0, True)


def test_skip_does_not_follow_a_symbolic_link(cluster: Cluster):
    site = Site(cluster).init()
    (link := site.root / "link").symlink_to(".")
    assert "symbolic link" in site.refusal("skip", link)
    with pytest.raises(OSError, match="No data available"):
        os.getxattr(site.root, marks.RULE)


def test_no_name_hides_a_file_from_commands(cluster: Cluster):
    site = Site(cluster).init()
    path, _ = site.file("home/.scoutfs-archive/file")
    site.archive("release", site.root)
    cluster.run("sh", "-ec", f"cd {site.root}; mkdir -p {('d' * 200 + '/') * 25}")
    site.archive("verify", site.root)
    site.pack_of(path).unlink()
    assert f"{path}: its copy is missing" in site.refusal("verify", site.root)
