"""Volumes and archives that earlier releases have stored (tests/data/stored)."""

import errno
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.mounted.archive.site import MIB, Site, read, tree_of
from tests.mounted.cluster import Cluster, Volume

STORED = Path(__file__).parents[2] / "data/stored"
RECORDINGS = [path.name.removesuffix(".tar.xz") for path in sorted(STORED.glob("*.tar.xz"))]


def test_there_are_recordings():
    assert {"0.3.0-clean", "0.3.0-crashed", "0.4.0-clean", "0.4.0-crashed"} <= set(RECORDINGS)


@pytest.mark.parametrize("name", RECORDINGS)
def test_a_recorded_volume_and_its_archive_open_whole(clusters: Callable[[str], Cluster], tmp_path: Path, name: str):
    site = Site(cluster := clusters("old"))
    site.mount.umount()
    expected, recorded = tmp_path / "expected", tmp_path / "recorded"
    recorded.mkdir()
    script = 'source "$0"; archived_files "$1/files"; synced_files "$1/synced"'
    cluster.run("bash", "-ec", script, str(STORED / "files.sh"), str(expected))
    cluster.run("tar", "-C", str(recorded), "-xf", str(STORED / f"{name}.tar.xz"))
    shutil.copytree(recorded / "target", site.target, dirs_exist_ok=True)
    devices = [str(path) for path in (recorded / "meta", recorded / "data") if path.exists()]
    cluster.run("fsck.scoutfs", "-n", *devices)
    if is_crashed := name.endswith("crashed"):
        cluster.run("scoutfs", "confirm-dead", "-m", devices[0], f"127.2.{name.split('.')[1]}.2")
    site.mount = cluster.mount(Volume(devices[-1], {}, devices[0] if is_crashed else None), 0, "wait=60")
    site.archive("set", site.root, f"target={site.target}")
    files = site.root / "files"
    assert [site.state(files / each) for each in ("cold/large", "hot/online")] == ["offline", "copied"]
    site.archive("verify", site.root)
    site.archive("recall", files)
    for tree in ("files", "synced"):
        assert tree_of(site.root / tree) == tree_of(expected / tree)

    site.archive("release", files / "pinned/tool", check=False)
    assert site.state(files / "pinned/tool") == "copied"
    with pytest.raises(OSError) as refused:
        (files / "limited/excess").write_bytes(bytes(20 * MIB))
    assert refused.value.errno == errno.EDQUOT
    site.archive("undelete", site.root / "deleted")
    new_file, data = site.file("new", action="release")
    site.archive("recall", site.root / "deleted", new_file)
    assert (read(site.root / "deleted"), read(new_file)) == ((b"deleted\n" * 9000)[:9000], data)
    site.mount.umount()
    cluster.run("fsck.scoutfs", "-n", *devices)

    new = Site(clusters("new"))
    new.archive("restore", new.root, recorded / "target")
    new.archive("recall", new.root)
    assert tree_of(new.root / "files") == tree_of(expected / "files")
