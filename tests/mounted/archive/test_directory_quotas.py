"""`scoutfs quota set --directory`, df inside such a tree, and the cluster locks of unrelated trees."""

import errno
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from scoutfs.api import TREE_XATTR, MountedVolume, QuotaSource, ScoutfsError
from scoutfs.archive.files import marks
from scoutfs.archive.files.scanner import Scanner
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.jobs import projects
from scoutfs.files.namespace.rename import RenameFlag
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.tools import quota
from tests.conformance.posix import rename_with
from tests.mounted.archive.site import MIB, Site, inode_of
from tests.mounted.cluster import Cluster, wait_until


def limit(site: Site, directory: Path, *words: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    return site.cluster.run("scoutfs", "quota", "set", "--directory", str(directory), *words, check=check)


def df(path: Path) -> tuple[int, int, int, int]:
    """Return size and used bytes, and the limit and the number of inodes."""
    found = os.statvfs(path)
    used = (found.f_blocks - found.f_bfree) * found.f_frsize
    return found.f_blocks * found.f_frsize, used, found.f_files, found.f_files - found.f_ffree


def test_a_tree_is_limited_with_its_contents_and_released_again(cluster: Cluster):
    site = Site(cluster)
    tree, nested = site.root / "tree", site.root / "tree/sub/nested"
    old, outside = site.file("tree/sub/old", MIB)[0], site.file("elsewhere/file", 1)[0]
    (tree / "link").symlink_to(outside.parent)
    assert "symbolic link" in limit(site, tree / "link", "1M", check=False).stderr
    orphan = tree / "missing/orphan"
    assert f"{orphan}: its parent does not exist: create" in limit(site, orphan, "1M", check=False).stderr
    assert f"{orphan.parent}: no such directory" in limit(site, orphan.parent, "0", check=False).stderr
    limit(site, nested, "2M")
    inner, _ = site.file("tree/sub/nested/inner", MIB)
    advice = limit(site, tree, "4M", "--inodes", "50").stdout
    assert "No host is tracking usage" in advice
    assert "without local_lock" in advice
    project, inner_project = inode_of(tree).proj, inode_of(nested).proj
    assert len({0, project, inner_project}) == 3
    assert [inode_of(path).proj for path in (old, inner, outside)] == [project, inner_project, 0]
    assert (df(old)[:3], df(nested)[:2]) == ((4 * MIB, MIB, 50), (2 * MIB, MIB))
    assert df(nested)[2:] == (2 * MIB // 2048, 2)
    assert df(outside)[0] == df(site.root)[0] > 1000 * MIB

    assert "quota" in cluster.run("fallocate", "-l", "4M", str(tree / "large"), check=False).stderr
    with pytest.raises(OSError, match=os.strerror(errno.EXDEV)):
        old.rename(nested / "moved")
    with pytest.raises(OSError, match=f"Errno {errno.EXDEV}"):
        rename_with(str(old), str(outside), RenameFlag.EXCHANGE)
    contents = old.read_bytes()
    assert "quota" in cluster.run("fallocate", "--zero-range", "-l", "8M", str(old), check=False).stderr
    assert old.read_bytes() == contents
    site.serve()

    def report() -> dict[str, tuple[int, int]]:
        lines = cluster.run("scoutfs", "quota", "report", "--json", str(site.root), check=False).stdout.splitlines()
        return {row["directory"]: (row["bytes"], row["inodes"]) for row in map(json.loads, lines)}

    wait_until(lambda: report() == {str(tree): (MIB, 5), str(nested): (MIB, 2)}, "the count")
    assert str(nested) in cluster.run("scoutfs", "quota", "report", str(site.root), check=False).stdout
    old.unlink()
    wait_until(lambda: df(tree) == (4 * MIB, 0, 50, 4), "df after a deletion")

    limit(site, nested, "0")
    assert [inode_of(path).proj for path in (nested, inner)] == [project, project]
    wait_until(lambda: df(nested) == (4 * MIB, MIB, 50, 6), "df of the outer tree")
    limit(site, tree, "0", "--inodes", "0")
    assert (inode_of(inner).proj, df(tree)[0]) == (0, df(site.root)[0])


def test_a_directory_moved_out_of_a_tree_is_not_mistaken_for_that_tree(cluster: Cluster):
    site = Site(cluster)
    apollo, gemini, third = (site.root / name for name in ("apollo", "gemini", "third"))
    limit(site, apollo, "10M")
    third.mkdir()
    for target in (gemini, third / "stray"):
        site.file("apollo/sub/file", 1)[0].parent.rename(target)
    assert "no limit of its own" in limit(site, gemini, "0").stdout
    limit(site, gemini, "500M")
    limit(site, third, "20M")
    paths = apollo, gemini / "file", third / "stray/file"
    assert [df(path)[0] // MIB for path in paths] == [10, 500, 20]
    assert str(third) in cluster.run("scoutfs", "quota", "report", str(site.root), check=False).stdout
    limit(site, apollo / "nested", "1M")
    (apollo / "nested").rename(apollo / "renamed")
    limit(site, gemini, "0")
    assert (df(apollo)[0], inode_of(gemini / "file").proj) == (10 * MIB, 0)


def test_an_interrupted_walk_completes_or_fails_regardless_of_concurrent_moves(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
):
    site = Site(cluster)
    tree, file = site.root / "tree", site.file("tree/sub/half/file", 1)[0]
    half, entries = file.parent.stat().st_ino, projects._entries

    def run(before_listing: Callable[[int], object]) -> None:
        def listed(volume: MountedVolume, directory: int) -> set[int]:
            before_listing(directory)
            return entries(volume, directory)

        monkeypatch.setattr(projects, "_entries", listed)
        quota.main(["set", "--directory", str(tree), "4M"])

    def interrupt(directory: int) -> None:
        if directory == half:
            raise KeyboardInterrupt

    def hide(directory: int) -> None:
        if directory == (tree / "sub").stat().st_ino and file.exists():
            file.parent.rename(tree / "half")

    def keep_busy(directory: int) -> None:
        os.utime(tree)

    with pytest.raises(KeyboardInterrupt):
        run(interrupt)
    run(hide)
    assert inode_of(tree / "half/file").proj == inode_of(tree).proj != 0
    run(keep_busy)  # a complete tree may change while its limit does
    limit(site, tree, "0")
    with pytest.raises(ScoutfsError, match="run this command again"):
        run(keep_busy)


@pytest.mark.slow
def test_files_from_before_the_limit_join_the_tree_when_they_are_undeleted(cluster: Cluster):
    site = Site(cluster).init()
    paths = [site.file(name, action="copy")[0] for name in ("tree/file", "tree/sub/file")]
    shutil.rmtree(paths[1].parent)
    paths[0].unlink()
    limit(site, tree := site.root / "tree", "4M")
    site.archive("undelete", tree)
    assert {inode_of(path).proj for path in [*paths, paths[1].parent]} == {inode_of(tree).proj} != {0}


def trees(site: Site) -> dict[str, int]:
    """Return the limit in MiB of each tree that `quota report` names."""
    lines = site.cluster.run("scoutfs", "quota", "report", "--json", str(site.root), check=False).stdout.splitlines()
    named = [row for row in map(json.loads, lines) if row["directory"]]
    return {os.path.relpath(row["directory"], site.root): row["bytes_limit"] // MIB for row in named}


def nested_trees(site: Site) -> None:
    limit(site, site.root / "outer", "100M")
    limit(site, site.root / "outer/inner", "5M")
    for name in ("outer/file", "outer/inner/sub/file", "outer/inner/cold"):
        site.file(name, 8192)
    site.archive("copy", site.root)
    site.archive("release", site.root / "outer/inner/cold")
    site.archive("collect", site.root)


def check_nested_trees(site: Site, outer: str = "outer") -> None:
    top = site.root / outer
    assert {outer: 100, f"{outer}/inner": 5}.items() <= trees(site).items()
    for path in top.rglob("*"):
        tree = top / "inner" if path.is_relative_to(top / "inner") else top
        assert inode_of(path).proj == inode_of(tree).proj, path
    (top / "inner").rename(top / "renamed")
    assert (df(top / "file")[0], df(top / "renamed/sub/file")[0]) == (100 * MIB, 5 * MIB)
    (top / "renamed").rename(top / "inner")
    site.cluster.run("scoutfs", "sync", str(site.root))


def test_trees_survive_a_restore_an_undelete_a_copy_and_a_merge(clusters: Callable[[str], Cluster]):
    old, new = Site(clusters("old")).init(), Site(clusters("new"))
    (old.root / "shifts the inode numbers").mkdir()
    nested_trees(old)
    shutil.rmtree(old.root / "outer/inner")
    old.archive("undelete", old.root / "outer/inner")
    check_nested_trees(old)
    old.archive("undelete", "--to", old.root / "aside", old.root / "outer")
    assert (len(trees(old)), inode_of(old.root / "aside/outer/inner/cold").proj) == (2, 0)

    new.archive("restore", new.root, old.target)
    check_nested_trees(new)
    assert inode_of(new.root / "outer").proj == inode_of(old.root / "outer").proj

    # The projects are taken, so the copy must get others.
    old.archive("recall", old.root)
    old.archive("release", old.root / "outer/inner/cold")
    for _ in range(2):
        done = old.cluster.run("scoutfs", "cp", "-r", str(old.root / "outer"), str(new.root / "copy"), check=False)
        assert "1 error" in done.stderr
        check_nested_trees(new, "copy/outer")
    check_nested_trees(new)
    assert len(trees(new)) == 4


@pytest.mark.parametrize("rescue", ["scoutfs", "cp"])
def test_rescued_files_are_in_their_trees_after_a_merge(clusters: Callable[[str], Cluster], rescue: str):
    old, new = Site(clusters("old")).init(), Site(clusters("new"))
    limit(new, new.root / "made before", "7M")
    nested_trees(old)
    if rescue == "scoutfs":
        old.cluster.run("scoutfs", "cp", "-r", str(old.root / "outer"), str(new.root), check=False)
        check_nested_trees(new)
        assert inode_of(new.root / "outer").proj == inode_of(old.root / "outer").proj
        limit(old, old.root / "outer", "200M")  # the archived limit does not replace the volume's
        old.archive("collect", old.root)
    else:
        shutil.copytree(old.root / "outer", new.root / "outer", ignore=shutil.ignore_patterns("cold"))
    new.archive("restore", "--merge", new.root, old.target)
    assert (new.root / "outer/inner/cold").exists()
    check_nested_trees(new)
    assert trees(new) == {"made before": 7, "outer": 100, "outer/inner": 5}
    with MountedVolume(new.root) as volume:
        assert len(volume.quota_rules()) == 3


def test_a_merge_into_a_full_tree_says_to_raise_the_limit(clusters: Callable[[str], Cluster]):
    old, new = Site(clusters("old")).init(), Site(clusters("new"))
    nested_trees(old)
    limit(old, old.root / "outer/inner", "--inodes", "2")
    old.archive("collect", old.root)
    old.cluster.run("scoutfs", "cp", "-r", str(old.root / "outer"), str(new.root), check=False)
    with ArchivedVolume(str(new.root)) as volume:
        volume.commit()
        Scanner(volume).run()
        volume.commit()
    wait_until(lambda: df(new.root / "outer/inner")[3] >= 2, "the count")
    done = new.archive("restore", "--merge", new.root, old.target, check=False)
    assert "raise the limit, see 'scoutfs quota --help', and run this command again" in done.stdout + done.stderr
    limit(new, new.root / "outer/inner", "--inodes", "20")
    new.archive("restore", "--merge", new.root, old.target)
    assert df(new.root / "outer/inner/cold")[::2] == (5 * MIB, 20)


def test_an_undelete_to_another_place_leaves_the_limit_to_the_tree(cluster: Cluster):
    site = Site(cluster).init()
    nested_trees(site)
    shutil.rmtree(site.root / "outer")
    site.archive("undelete", "--to", site.root / "aside", site.root / "outer")
    assert {inode_of(path).proj for path in (site.root / "aside").rglob("*")} == {0}
    site.archive("undelete", site.root / "outer")
    check_nested_trees(site)


def test_a_tree_that_is_undeleted_beside_its_renamed_self_is_limited_too(cluster: Cluster):
    site = Site(cluster).init()
    nested_trees(site)
    last = max(int(path.name.partition(".")[0]) for path in Path(site.target, "catalog").iterdir())
    (site.root / "outer").rename(site.root / "spoiled")
    for _ in range(2):
        site.archive("undelete", "--at", f"catalog:{last}", site.root / "outer")
        check_nested_trees(site)
        assert df(site.root / "outer")[2] != 50
        limit(site, site.root / "spoiled", "--inodes", "50")
    check_nested_trees(site, "spoiled")
    limit(site, site.root / "outer", "0")
    (site.root / "outer/file").unlink()
    site.archive("undelete", "--at", f"catalog:{last}", site.root / "outer/file")
    assert "outer" not in trees(site), "a directory that was there already gets no new limit"


def test_a_merge_keeps_the_project_of_a_file_that_has_left_its_tree(clusters: Callable[[str], Cluster]):
    old, new = Site(clusters("old")).init(), Site(clusters("new"))
    nested_trees(old)
    (old.root / "outer/inner/cold").rename(old.root / "cold")
    old.archive("collect", old.root)
    old.cluster.run("scoutfs", "cp", "-r", str(old.root / "outer"), str(new.root))
    new.archive("restore", "--merge", new.root, old.target)
    assert inode_of(new.root / "cold").proj == inode_of(new.root / "outer/inner").proj


def test_a_copy_into_the_root_reports_the_lost_limit(cluster: Cluster):
    site = Site(cluster)
    limit(site, tree := site.root / "tree", "4M")
    done = cluster.run("scoutfs", "cp", "-rT", str(tree), str(site.root), check=False)
    assert "the root of a volume cannot have a limit" in done.stderr


def test_an_inode_whose_number_is_its_project_is_not_a_tree(cluster: Cluster):
    site = Site(cluster)
    file, _ = site.file("tree/file", 1)
    cluster.run("scoutfs", "quota", "set", str(site.root), "--project", str(file.stat().st_ino), "1M")
    cluster.run("scoutfs", "set-attr-x", "-p", str(file.stat().st_ino), str(file))
    limit(site, file.parent, "4M")
    assert df(file)[0] == 4 * MIB


def test_the_service_indexes_the_trees_of_version_0_3_0(cluster: Cluster):
    site = Site(cluster)
    limit(site, tree := site.root / "tree", "4M")
    with ArchivedVolume(str(site.root)) as volume:
        volume.set_hidden(tree.stat().st_ino, {marks.tree_mark(inode_of(tree).proj): None})
        volume.sync()
        volume.set_note("scan", basis=[[QuotaSource.PROJ], None], cursor=volume.changes(0)[0], time=0)
        assert not trees(site)
        Scanner(volume).run()
    assert trees(site) == {"tree": 4}


def test_trees_of_version_0_3_0_are_found_before_the_first_scan(cluster: Cluster):
    site = Site(cluster)
    (tree := site.root / "tree").mkdir()
    ino = tree.stat().st_ino
    with ArchivedVolume(str(site.root)) as volume:
        volume.set_hidden(ino, {TREE_XATTR: b"%d" % ino})
        volume.set_attributes(ino, project_id=ino)
    for project in (ino, (1 << 64) - 1):
        cluster.run("scoutfs", "quota", "set", str(site.root), "--project", str(project), "4M")
    cluster.run("scoutfs", "cp", "-rT", str(tree), str(site.root / "copy"))
    assert trees(site) == {"tree": 4, "copy": 4}


def test_a_tree_of_version_0_3_0_joins_no_other_project_with_its_id(clusters: Callable[[str], Cluster]):
    old, new = Site(clusters("old")), Site(clusters("new"))
    (tree := old.root / "tree").mkdir()
    with ArchivedVolume(str(old.root)) as volume:
        volume.set_hidden(tree.stat().st_ino, {TREE_XATTR: b"7"})
        volume.set_attributes(tree.stat().st_ino, project_id=7)
    for site, size in ((old, "4M"), (new, "9M")):
        site.cluster.run("scoutfs", "quota", "set", str(site.root), "--project", "7", size)
    old.cluster.run("scoutfs", "cp", "-r", str(tree), str(new.root))
    assert trees(new) == {"tree": 4}


def test_df_in_a_tree_answers_without_a_leader(cluster: Cluster):
    site = Site(cluster)
    limit(site, tree := site.root / "tree", "4M")
    site.file("tree/file", MIB)
    descriptor = os.open(tree, os.O_PATH)
    script = f"import os, time\nfor _ in 'ab': print(os.fstatvfs({descriptor}).f_blocks); time.sleep(1.1)"
    os.kill(member := site.mount.pids["member"], signal.SIGSTOP)
    try:
        done = subprocess.run([sys.executable, "-c", script], pass_fds=[descriptor], capture_output=True, timeout=30)
    finally:
        os.kill(member, signal.SIGCONT)
        os.close(descriptor)
    assert done.stdout.split() == [b"1024", b"1024"]


@pytest.mark.slow
def test_unrelated_trees_share_no_cluster_lock(cluster: Cluster):
    site = Site(cluster)
    trees = [site.root / name for name in ("a", "b", "claims/a", "claims/b", "c/d/e/a", "c/d/e/b")]
    for tree in trees[:4]:
        tree.mkdir(parents=True)
    trees[-1].parent.mkdir(parents=True)
    for tree in trees[4:]:
        limit(site, tree, "1G")
    (neighbour := trees[-1].with_name("neighbour")).mkdir()
    for number in range(3):
        for tree in trees:
            (tree / f"x{number}/y").mkdir(parents=True)
            (tree / f"file{number}").touch()
    groups = [{path.stat().st_ino // LOCK_GROUP for path in [tree, *tree.rglob("*")]} for tree in [*trees, neighbour]]
    assert sum(map(len, groups)) == len(set().union(*groups))
    for tree in trees:  # its subdirectories begin trees themselves
        assert len({path.stat().st_ino // LOCK_GROUP for path in [tree, *tree.glob("file*")]}) <= 2
