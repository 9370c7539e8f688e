"""The command `scoutfs archive du`, and the status's figure for the target."""

import json
import os

from tests.mounted.archive.site import MIB, Site
from tests.mounted.cluster import Cluster


def test_the_figures_agree_with_the_files_and_the_target_until_the_volume_leaves(cluster: Cluster):
    def du(*words: object) -> dict[str, tuple[int, ...]]:
        rows = map(json.loads, site.archive("du", "--json", *words).stdout.splitlines())
        names = "files", "online_only_bytes", "copied_bytes", "offline_bytes"
        return {row["file"].removeprefix(str(site.root)): tuple(row[name] for name in names) for row in rows}

    site = Site(cluster).init("--encrypt", "--recovery-key", str(cluster.directory / "key"))
    site.file("a/new", 1)
    site.file("a/two\nlines/copied", 7000, "copy")
    site.file("a/two\nlines/copied", 20, "copy")
    offline, data = site.file(os.fsdecode(b"b/\xff"), 30_000, "release")
    (site.root / "b/link").hardlink_to(offline)
    (site.root / "b/loop").symlink_to(site.root)
    directory = os.open(site.root / "b", os.O_RDONLY)
    for name in ["x" * 255] * 17:  # deeper than PATH_MAX
        os.mkdir(name, dir_fd=directory)
        directory, parent = os.open(name, os.O_RDONLY, dir_fd=directory), directory
        os.close(parent)
    with open(os.open("deep", os.O_WRONLY | os.O_CREAT, dir_fd=directory), "wb") as file:
        file.write(bytes(400))
    os.close(directory)

    assert du("-d", "1", site.root) == {"/a": (2, 1, 20, 0), "/b": (2, 400, 0, 30_000), "": (4, 401, 20, 30_000)}
    assert site.archive("du", site.root / "a").stdout.splitlines()[-1].split()[:6] == ["1", "B", "20", "B", "0", "B"]
    stored = site.status()["stored_bytes"]
    assert stored["total"] == sum(path.stat().st_size for path in site.target.rglob("*") if path.is_file())
    assert (stored["current"], stored["old_versions"]) == (30_020, 7000)

    pack = site.pack_of(offline)
    good = pack.read_bytes()
    pack.write_bytes(bytes(len(good)))
    site.refusal("verify", offline)
    assert site.status()["stored_bytes"] == stored
    assert "it is lost" in site.refusal("leave", "--dry-run", site.root)
    pack.write_bytes(good)
    site.archive("verify", offline)

    free = os.statvfs(site.root)
    cluster.run("fallocate", "-l", str(free.f_bfree * free.f_frsize - 4 * MIB), str(site.root / "filler"))
    cluster.run("scoutfs", "sync", str(site.root))
    refused = site.archive("leave", "--json", site.root, check=False)
    assert (refused.returncode, json.loads(refused.stdout)["room_bytes"]) == (1, 0)
    (site.root / "filler").unlink()
    cluster.run("scoutfs", "sync", str(site.root))

    assert "only the recovery key can read" in site.archive("leave", site.root).stderr
    assert offline.read_bytes() == data
    assert "has no archive" in site.refusal("du", site.root)
