"""Restores from the target alone, ownership of an archive, and the collection of packs."""

import json
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path

from tests.mounted.archive.site import MIB, Site, inode_of, read, tree_of
from tests.mounted.cluster import Cluster, wait_until

TREE = """
mkdir -p a/b/c empty; ln a/file a/b/link; ln -s ../nowhere a/symlink; mkfifo a/fifo; mknod a/null c 1 3; touch a/zero
chown -h 5:6 a/file a/symlink a/b; chmod 4751 a/file; chmod 3770 a/b; setfattr -n user.x -v 0x00ff a/file a/b
setfacl -m u:9:r a/zero; setfacl -dm g:9:rx a; truncate -s 3M a/holes; touch -d 1960-01-01 a/holes; chmod 1777 .
"""


def await_catalog(site: Site) -> None:
    site.cluster.run("scoutfs", "sync", str(site.root))
    begun = time.time()
    wait_until(lambda: time.time() - (site.status()["catalog_age_secs"] or 1e9) > begun, "the catalog", 60)


def age(target: Path, days: float) -> None:
    for path in target.rglob("*"):
        os.utime(path, (0, path.stat().st_mtime - days * 86400))


def test_a_restored_volume_equals_the_old_one_and_owns_the_archive_after_adopt(clusters: Callable[[str], Cluster]):
    old, new = Site(clusters("old")).init("copy-after=1s"), Site(clusters("new"))
    for name in ("a/file", "a/\udcff\n", "moved/deep/file", "deleted/file", "replaced"):
        old.file(name)
    old.cluster.run("sh", "-ec", f"cd {old.root}; {TREE}")
    os.setxattr(old.root / "a/zero", "user.large", os.urandom(60_000))
    old.cluster.run("scoutfs", "set-attr-x", "-p", "17", "-t", "1", str(old.root / "a/file"))
    old.cluster.run("scoutfs", "quota", "set", str(old.root), "-u", "5", "1G")
    old.archive("release", old.root)
    (old.root / "moved").rename(old.root / "a/b/c/moved")
    shutil.rmtree(old.root / "deleted")
    old.file("new", action="copy")[0].rename(old.root / "replaced")
    old.cluster.run("scoutfs", "sync", str(old.root))
    old.serve(), new.serve()
    await_catalog(old)
    assert "archive of another volume" in new.refusal("init", new.root, old.target)
    assert "needs a new volume" in old.refusal("restore", old.root, old.target)
    new.archive("restore", new.root, old.target)
    assert new.state(new.root / "replaced") == "offline"
    assert tree_of(new.root) == tree_of(old.root)
    files = [inode_of(site.root / "a/file") for site in (old, new)]
    assert {(file.proj, file.retention, file.crtime) for file in files} == {(17, True, files[0].crtime)}
    assert "1073741824" in new.cluster.run("scoutfs", "quota-list", "-p", str(new.root)).stdout
    for action in ("release", "collect"):
        assert "archive adopt" in new.refusal(action, new.root)
    path, data = old.file("later", action="release")
    await_catalog(old)  # adopt fails if the old volume adds a catalog at the same moment
    assert "is newer" in new.refusal("adopt", new.root)
    new.archive("adopt", "--force", new.root)
    new.file("own", action="release")
    for action in ("release", "collect"):
        assert "another volume" in old.refusal(action, old.root)
    new.archive("undelete", new.root / "later")
    assert read(path) == read(new.root / "later") == data


def test_the_service_resumes_immediately_after_adopt(clusters: Callable[[str], Cluster]):
    old, new = Site(clusters("old")).init(), Site(clusters("new"))
    old.file("file", action="copy")
    new.archive("restore", new.root, old.target)
    new.serve()
    new.await_problem("archive adopt")
    new.archive("adopt", new.root)
    wait_until(lambda: not new.status()["problems"], "a clean status, before the next catalog is due", 30)


def test_restore_reports_outdated_and_missing_files(clusters: Callable[[str], Cluster]):
    old, new = Site(clusters("old")).init(), Site(clusters("new"))
    _, first = old.file("changed", action="copy")
    old.file("changed", 7), old.file("uncopied")
    old.archive("collect", old.root)
    lines = [line.split(": ", 3)[2:] for line in new.refusal("restore", new.root, old.target).splitlines()]
    assert lines == [
        [f"{new.root}/changed", "restored from an earlier version"],
        [f"{new.root}/uncopied", "not restored: it had no copy"],
    ]
    new.archive("recall", new.root)
    assert read(new.root / "changed") == first


def test_a_clone_of_the_volume_only_reads(cluster: Cluster):
    site = Site(cluster).init()
    site.mount.umount()
    cluster.run("sh", "-ec", f"cd {cluster.directory}; mkdir clone; cp meta data clone")
    mount = cluster.mount(site.volume, 0, "wait=60")
    site.file("file", action="release")
    mount.umount()
    cluster.run("sh", "-ec", f"cd {cluster.directory}; mv clone/* .")
    cluster.mount(site.volume, 0, "wait=60")
    assert "a copy of this one" in site.refusal("collect", site.root)


def test_undelete(cluster: Cluster):
    site = Site(cluster).init()
    _, first = site.file("tree/below/file", action="copy")
    path, second = site.file("tree/below/file", action="copy")
    kept, _ = site.file("tree/kept", action="copy")
    shutil.rmtree(path.parent)
    kept.write_bytes(b"newer")
    site.archive("collect", site.root)
    path.parent.symlink_to(cluster.directory)
    site.refusal("undelete", site.root / "tree")
    path.parent.unlink()
    (link := site.root / "link").symlink_to("tree")
    site.refusal("undelete", "--to", link, path)
    site.refusal("undelete", "--to", site.root, link / "kept")
    assert [(site.root / "kept").exists(), (link / "file").exists()] == [False, False]
    preview = site.archive("undelete", "--dry-run", site.root / "tree").stdout.splitlines()
    assert preview == [str(path.parent), str(path), "Files and directories that would be restored: 2"]
    rows = site.archive("undelete", "--list", "--json", site.root / "tree").stdout.splitlines()
    assert [json.loads(row)["now"] for row in rows] == ["same", "deleted", "deleted", "same"]
    site.archive("undelete", site.root / "tree")
    oldest = site.archive("undelete", "--list", path).stdout.split()[1]
    site.archive("undelete", "--at", oldest, "--to", site.root / "old", path)
    site.archive("recall", site.root)
    assert [read(path), read(site.root / "old/file"), read(kept)] == [second, first, b"newer"]
    assert "no such file" in site.refusal("undelete", site.root / "never")


def test_the_collector_deletes_only_packs_that_have_long_been_unreferenced(cluster: Cluster):
    def collect_after(days: float) -> None:
        site.let_days_pass(days)
        site.archive("collect", site.root)

    site = Site(cluster).init()
    files = dict(site.file(name, action="release") for name in ("dead", "orphan", "alive"))
    files |= [site.file("mixed/alive"), site.file("mixed/dead", 2 * MIB)]
    site.archive("release", site.root / "mixed")
    packs = {str(path.relative_to(site.root)): site.pack_of(path) for path in files}
    packs["foreign"] = site.target / "packs/README"
    packs["foreign"].touch()
    with (site.root / "orphan").open("rb") as orphan:
        for name in ("dead", "orphan", "mixed/dead"):
            (site.root / name).unlink()
        for days in (0, 2, 27, 4, 0.9):  # the fourth round condemns
            collect_after(days)
            assert all(pack.exists() for pack in packs.values())
        site.let_days_pass(0.2)
        good = (catalog := sorted(site.target.glob("catalog/*"))[-4]).read_bytes()
        for damage in (lambda: catalog.write_bytes(good[:-9]), catalog.unlink):
            damage()
            assert catalog.name in site.refusal("collect", site.root)
            assert all(pack.exists() for pack in packs.values())
        site.await_problem(f"{catalog.name} of the archive is unusable")
        catalog.write_bytes(good)
        collect_after(0)
        assert {name for name, pack in packs.items() if pack.exists()} == {"orphan", "alive", "foreign"}
        site.serve()
        assert orphan.read() == files[site.root / "orphan"]
    assert all(read(path) == data for path, data in files.items() if path.name == "alive")


def test_wrong_setups_are_refused(cluster: Cluster):
    site = Site(cluster)
    for text, *words in (
        ("archive init", "status", site.root),
        ("archive init", "release", site.file("file")[0]),
        ("not on a volume", "init", site.target, site.root),
        ("on the volume itself", "init", site.root, site.root),
        ("create it", "init", site.root, site.target / "missing"),
        ("neither s3", "init", site.root, "ftp://host"),
        ("is not a duration", "init", site.root, site.target, "copy-after=5"),
        ("must not exceed", "init", site.root, site.target, "release-to=90%"),
        ("minutes or months", "init", site.root, site.target, "keep-deleted=6m"),
        ("is not an archive", "restore", site.root, site.target),
    ):
        assert text in site.refusal(*words)
    assert os.listdir(site.target) == []
    site.init().archive("release", site.root)
    assert "of 1 offline file:" in site.refusal("init", "--force", site.root, cluster.directory)
    assert "has no file scoutfs-archive" in site.refusal("set", site.root, f"target={cluster.directory}")
    half = shutil.copytree(site.target, cluster.directory / "half", ignore=shutil.ignore_patterns("*.tar"))
    assert "lacks 1 object," in site.refusal("set", site.root, f"target={half}")
    moved = site.target.rename(cluster.directory / "moved")
    assert "lacks the copies of 1 file" in site.refusal("set", site.root, f"target={half}")
    site.archive("set", site.root, f"target={moved}")
    site.archive("recall", site.root)


def test_a_restore_keeps_rules_and_the_predecessor_of_a_file_saved_by_rename(clusters: Callable[[str], Cluster]):
    old, new = Site(clusters("old")).init(), Site(clusters("new"))
    (path, first), _ = old.file("saved", action="copy"), old.file("pinned/file", action="copy")
    old.file("temporary")[0].rename(path)
    old.archive("pin", old.root / "pinned")
    old.archive("skip", old.file("skipped/file")[0].parent)
    old.cluster.run("scoutfs", "sync", str(old.root))
    last = sorted((catalog := old.target / "catalog").glob("0*"))
    old.serve()
    wait_until(lambda: last != sorted(catalog.glob("0*")), "the catalog", 60)
    problems = new.refusal("restore", new.root, old.target)
    assert ("saved: restored from an earlier" in problems, "skipped: it was skipped" in problems) == (True, True)
    new.archive("set", new.root, "copy-after=1s")
    new.serve()
    assert read(new.root / "saved") == first
    wait_until(lambda: not inode_of(new.root / "pinned/file").offline_blocks, "the recall of the pinned file", 60)
