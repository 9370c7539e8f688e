"""Restores on real volumes: after a kill, from mirrors, and from an archive of version 0.2.0."""

import json
import os
import re
import shlex
import shutil
import stat
import subprocess
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import pytest

from scoutfs.api import MountedVolume, ScoutfsError
from scoutfs.archive.files import marks
from scoutfs.archive.files.descriptors import closing_fd
from scoutfs.archive.targets.packs import CopyRecord
from tests.mounted.archive.servers import conda_program
from tests.mounted.archive.site import MIB, Site, inode_of, read, tree_of
from tests.mounted.cluster import Cluster, wait_until

Clusters = Callable[[str], Cluster]

GUIDE = Path(__file__).parents[3] / "docs/how-to/archiving.md"
RECORDED = Path(__file__).parents[2] / "data/archive-0.2.0"


def text(word: str, size: int) -> bytes:
    return (f"{word}\n".encode() * size)[:size]


RECORDED_FILES = {
    "tree/offline": text("offline", 100_000),
    "tree/online": text("online", 70_000),
    "tree/linked": text("linked", 5000),
    "tree/below/link": text("linked", 5000),
    "overwritten": text("second", 4000),
    "sparse": (bytes(2 * MIB) + text("sparse", 4096)).ljust(3 * MIB, b"\0"),
    "empty": b"",
}
"""Contents according to the script that made the recording."""


def contents(site: Site) -> dict[str, bytes]:
    """Recall all files, and return their contents by path."""
    site.archive("recall", site.root)
    files = (path for path in site.root.rglob("*") if stat.S_ISREG(path.lstat().st_mode))
    return {str(path.relative_to(site.root)): read(path) for path in files if path.parent.name != ".scoutfs-archive"}


def test_a_killed_restore_resumes_and_cannot_be_adopted_until_it_completes(clusters: Clusters):
    old, new = Site(clusters("old")).init(), Site(clusters("new"))
    retained, _ = old.file("a/retained")
    for number in range(200):
        old.file(f"b/{number:03}", 10)
    (old.root / "c").mkdir()
    (old.root / "c/link").hardlink_to(retained)
    old.cluster.run("sh", "-ec", f"cd {old.root}; chown 5:6 b; chmod 2750 b; setfacl -m u:9:rx -m d:u:9:r b")
    old.cluster.run("scoutfs", "set-attr-x", "-t", "1", str(retained))
    old.archive("copy", old.root)
    old.archive("collect", old.root)

    # Nothing reads the small pipe, so the restore stops in the middle of b.
    command = "scoutfs", "archive", "restore", "--json", new.root, old.target
    environment = new.cluster.environment | {"PYTHONUNBUFFERED": "1"}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, pipesize=4096) as process:
        try:
            wait_until((new.root / "b/005").exists, "the first files", 60)
        finally:
            process.kill()
    assert not (new.root / "c").exists()
    assert "it was interrupted" in new.refusal("adopt", new.root)
    new.await_problem("no files are copied, because the restore of this volume is incomplete")

    new.archive("restore", new.root, old.target)
    new.await_problem("no files are copied, because this volume has read-only access")
    new.archive("adopt", new.root)
    new.archive("recall", new.root)
    assert tree_of(new.root) == tree_of(old.root)
    assert inode_of(new.root / "c/link").retention


def test_a_restore_takes_few_requests_and_binds_each_record_to_its_inode(clusters: Clusters):
    old, new = Site(clusters("old")).init(), Site(clusters("new"))
    files = 150
    for number in range(files):
        path, _ = old.file(f"d/{number}", 1 + number)
        os.chown(path, 5, 6)
        path.chmod({1: 0o4755, 2: 0o400, 3: 0o666}.get(number, 0o600))
    old.archive("copy", old.root)

    before = new.mount.request_counts()
    new.archive("restore", new.root, old.target)
    counts = new.mount.request_counts() - before
    assert [kind for kind in ("ioctl", "lookup", "setattr") if counts[kind] >= 3 * files] == [], counts
    with MountedVolume(new.root) as volume:
        for path in (new.root / "d").iterdir():
            file = volume.describe(path.stat().st_ino)
            assert file
            record, inode = CopyRecord.parse(file.xattrs[marks.RECORD]), file.inode
            assert record
            assert (record.ino, record.version, record.data_seq) == (inode.ino, inode.data_version, inode.data_seq)
            assert (path.stat().st_size, path.stat().st_nlink) == (1 + int(path.name), 1)
    new.archive("recall", new.root)
    assert tree_of(new.root / "d") == tree_of(old.root / "d")


def test_a_closed_file_without_links_takes_attributes_only_if_it_never_had_one(clusters: Clusters):
    site = Site(clusters("site"))
    with closing_fd(os.open(site.root, os.O_WRONLY | os.O_TMPFILE)) as opened:
        fd = os.open(f"/proc/self/fd/{opened}", os.O_PATH)
    with closing_fd(fd), MountedVolume(site.root) as volume, closing_fd(os.open(site.root, os.O_PATH)) as root:
        ino = os.fstat(fd).st_ino
        volume.set_attributes(ino, crtime=7)
        os.link(f"/proc/self/fd/{fd}", "file", dst_dir_fd=root)
        os.unlink("file", dir_fd=root)
        with pytest.raises(ScoutfsError, match="was deleted"):
            volume.set_attributes(ino, crtime=8)


def test_a_drill_finds_a_missing_pack_and_merge_adds_to_rescued_files(clusters: Clusters):
    old, new = Site(clusters("old")).init(), Site(clusters("new"))
    cold, cold_data = old.file("cold", action="release")
    warm, warm_data = old.file("warm", action="copy")
    shutil.copy2(warm, new.root)
    pack = old.pack_of(cold)
    hidden = pack.rename(old.cluster.directory / "hidden")
    assert "--merge" in new.refusal("restore", new.root, old.target)
    assert "cold: its copy is missing" in new.refusal("restore", "--merge", new.root, old.target)
    assert pack.name in new.refusal("adopt", new.root)
    hidden.rename(pack)
    new.archive("restore", "--merge", new.root, old.target)
    new.archive("adopt", new.root)
    assert contents(new) == {"cold": cold_data, "warm": warm_data}


def test_adopt_discards_the_index_of_lost_objects(cluster: Cluster):
    site = Site(cluster).init()
    for _ in range(3):
        site.archive("collect", site.root)
    assert len(list(site.target.glob("index/*"))) == 3
    for path in sorted(site.target.glob("catalog/*"))[1:]:
        path.unlink()
    site.archive("adopt", site.root)
    path, data = site.file("file", action="copy")
    path.unlink()
    site.archive("undelete", path)
    assert contents(site) == {"file": data}


def test_the_service_indexes_new_objects(cluster: Cluster):
    site = Site(cluster).init("copy-after=1s")
    site.archive("collect", site.root)
    cluster.constants["scoutfs.archive.catalog.index.OBJECTS_DUE"] = 1
    site.serve()
    site.file("file", action="copy")
    last = max(site.target.glob("catalog/*")).name[:12]
    wait_until(lambda: any(it.name[-12:] >= last for it in site.target.glob("index/*[0-9]")), "a new index", 60)


@pytest.mark.parametrize("program", ["rclone", "cp"])
def test_the_mirror_from_the_guide_restores_a_live_archive(clusters: Clusters, tmp_path: Path, program: str):
    def run(command: str) -> None:
        command = command.replace(" /archive", f" {old.target}").replace(" /backup", f" {backup}")
        old.cluster.run(executable, *shlex.split(command)[1:])

    executable = conda_program("rclone", "rclone") if program == "rclone" else program
    first_pass, second_pass = re.findall(rf"^    ({program} .* /backup/mirror.*)", GUIDE.read_text(), re.MULTILINE)
    old, new = Site(clusters("old")).init(), Site(clusters("new"))
    (backup := tmp_path / "backup").mkdir()
    path, first = old.file("file", action="release")
    old.archive("collect", old.root)
    run(first_pass)  # the commands may be repeated
    _, second = old.file("file", action="release")
    late = old.pack_of(path)
    run(first_pass)
    (backup / "mirror/packs" / late.name).unlink()  # as if written after the listing of the packs
    run(second_pass)
    shutil.rmtree(old.target)

    new.archive("restore", new.root, backup / "mirror")
    new.archive("adopt", new.root)
    listed = new.archive("undelete", "--list", "--json", new.root / "file").stdout.splitlines()
    new.archive("undelete", "--at", json.loads(listed[0])["at"], "--to", new.root / "old", new.root / "file")
    assert contents(new) == {"file": second, "old/file": first}
    assert len(listed) == 2


def test_a_merge_compares_rescued_files_with_their_copies(clusters: Clusters):
    old, new = Site(clusters("old")).init(), Site(clusters("new"))
    files = dict(old.file(name, action="copy") for name in ("intact", "rotten", "foreign", "edited", "packless"))
    before = (edited := old.root / "edited").stat()
    edited.write_bytes(files[edited][::-1])
    os.utime(edited, ns=(before.st_atime_ns, before.st_mtime_ns))
    files[edited] = edited.read_bytes()
    old.archive("collect", old.root)
    old.pack_of(old.root / "packless").unlink()
    for path, data in files.items():
        (new.root / path.name).write_bytes(data[::-1] if path.name in ("rotten", "foreign") else data)
        shutil.copystat(path, new.root / path.name)
    for name in ("intact", "foreign"):
        os.chown(new.root / name, 1234, 1234)
    problems = new.refusal("restore", "--merge", new.root, old.target)
    assert "rotten: it has different contents" in problems
    assert [new.state(new.root / path.name) for path in files] == ["copied", "conflict", "new", "new", "failed"]
    (new.root / "foreign").unlink()
    new.archive("restore", "--merge", new.root, old.target)
    new.archive("adopt", new.root)
    new.archive("resolve", "--take", "copy", new.root)
    assert contents(new) == {path.name: data for path, data in files.items()}


def test_the_copy_replaces_another_version_as_offline_data_even_on_a_full_volume(cluster: Cluster):
    site = Site(cluster, size="16M").init()
    (path := site.root / "file").touch()
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), os.urandom(8 * MIB), 3 * MIB)
        file.truncate(13 * MIB + 1)
    data = path.read_bytes()
    site.archive("copy", path)
    path.write_bytes(b"as a repair may leave it")
    with MountedVolume(site.root) as volume:
        found = volume.describe(path.stat().st_ino, lasting=True)
        volume.set_hidden(found.inode.ino, marks.in_conflict(found, "it is older"))
    site.serve()
    _, filler = site.file("filler", 10 * MIB)
    site.archive("resolve", "--take", "copy", site.root)
    assert (site.state(path), inode_of(path).online_blocks) == ("offline", 0)
    assert [read(path), read(site.root / "filler")] == [data, filler]


def test_an_archive_from_version_0_2_0_is_restored(cluster: Cluster):
    site = Site(cluster)
    cluster.run("tar", "-C", str(site.target), "-xf", str(RECORDED / "target.tar.xz"))
    between = datetime.fromtimestamp((site.target / "catalog/000000000004.json.gz").stat().st_mtime + 1, UTC)
    site.archive("restore", site.root, site.target)
    assert contents(site) == RECORDED_FILES
    assert (site.root / "tree/linked").samefile(site.root / "tree/below/link")
    assert os.getxattr(site.root / "symlink", "user.colour") == b"blue"
    site.archive("undelete", site.root / "tree/below/deleted")
    site.archive("undelete", "--at", between, "--to", site.root / "old", site.root / "overwritten")
    undeleted = {"tree/below/deleted": text("deleted", 9000), "old/overwritten": text("first", 3000)}
    assert contents(site) == RECORDED_FILES | undeleted


def test_a_volume_from_version_0_2_0_continues_archiving(clusters: Clusters):
    old, new = Site(cluster := clusters("old")), Site(clusters("new"))
    old.mount.umount()
    cluster.run("tar", "-C", str(cluster.directory), "-xf", str(RECORDED / "volume.tar.xz"))
    cluster.run("tar", "-C", str(old.target), "-xf", str(RECORDED / "target.tar.xz"))
    volume = old.volume
    cluster.run("scoutfs", "change-quorum-config", "--offline", "-Q", f"0,{volume.slots[0]}", volume.metadev)
    old.mount = cluster.mount(volume, 0, "wait=60")
    old.archive("set", old.root, f"target={old.target}")
    assert [old.state(old.root / "tree" / name) for name in ("offline", "online")] == ["offline", "copied"]
    old.archive("verify", old.root)
    _, data = old.file("later", action="release")
    old.archive("release", old.root / "tree/online")
    for days in (0, 31, 2):
        old.let_days_pass(days)
        old.archive("collect", old.root)
    assert not (old.target / "catalog/000000000002.json.gz").exists()
    new.archive("restore", new.root, old.target)
    assert contents(old) == contents(new) == RECORDED_FILES | {"later": data}
