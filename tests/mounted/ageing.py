"""Volumes that real programs have written through real mounts, over several mounts and log merges."""

import contextlib
import hashlib
import os
import random
import shutil
import sqlite3
import stat
from pathlib import Path
from typing import NamedTuple

from scoutfs.files.filesystem import Filesystem
from tests.mounted.cluster import Cluster, Volume, wait_until
from tests.mounted.test_writing import FAST, run

Tree = dict[str, tuple[object, ...]]

_GIT = ("git", "-c", "user.name=n", "-c", "user.email=n@example.org", "-c", "gc.auto=0", "-c", "maintenance.auto=0")


class Aged(NamedTuple):
    """Directory with the images `meta` and `data`, and the files that a mount has shown."""

    directory: Path
    tree: Tree


def aged_volumes(cluster: Cluster, seed: int, files: int, rounds: int) -> dict[str, Aged]:
    """Return a volume as it is after the last unmount, and as a crash before that would have left it.

    files: number of files that tar and rsync write
    rounds: number of mounts; all but the last one are merged into the main tree
    """
    rng = random.Random(seed)
    cluster.constants["scoutfs.client.background.worker.MERGE_INTERVAL"] = 0.1
    meta, data = cluster.image("meta", 8 << 30), cluster.image("data", 8 << 30)
    volume = Volume(str(data), cluster.slot_addresses(1), str(meta))
    cluster.run("mkfs.scoutfs", "-A", "-Q", f"0,{volume.slots[0]}", str(meta), str(data))
    source, crashed = cluster.directory / "source", cluster.directory / "crashed"
    for number in range(rounds):
        mounts = [cluster.mount(volume, 0, *FAST)]
        wait_until(lambda: _is_merged(volume), "the merge of the log trees", 60.0)
        if number == rounds - 1:
            mounts.append(cluster.mount(volume, None, "wait=30"))
        _change(source, rng, files if number == 0 else files // 8)
        _work(source, [mount.directory for mount in mounts], rng, number)
        if number == rounds - 1:
            tree = tree_of(mounts[0].directory)
            for mount in mounts:
                run("sync", "-f", mount.directory)
            crashed.mkdir()
            _copy_at_rest(meta, data, crashed)
        for mount in reversed(mounts):
            mount.umount()
    return {"unmounted": Aged(cluster.directory, tree), "crashed": Aged(crashed, tree)}


def tree_of(top: Path) -> Tree:
    """Return mode, attributes, time and contents of everything below `top` by path; the root is `/`."""
    found: Tree = {}
    for directory, directories, files in os.walk(top):
        for path in (Path(directory, name) for name in [".", *directories, *files]):
            status = path.lstat()
            contents = os.readlink(path) if stat.S_ISLNK(status.st_mode) else ""
            if stat.S_ISREG(status.st_mode):
                contents = hashlib.sha256(path.read_bytes()).hexdigest()
            names = os.listxattr(path, follow_symlinks=False)
            attributes = sorted((name, os.getxattr(path, name, follow_symlinks=False)) for name in names)
            found[str("/" / path.relative_to(top))] = status.st_mode, attributes, status.st_mtime_ns, contents
    return found


def _is_merged(volume: Volume) -> bool:
    with Filesystem.open(volume.device, volume.metadev) as files:
        return files.forest.run(lambda items: not any(tree.finalized for tree in items.log_trees))


def _copy_at_rest(meta: Path, data: Path, directory: Path) -> None:
    """Copy the images of a mounted volume, again if a commit came in between."""

    def super_block() -> bytes:
        with meta.open("rb") as file:
            return os.pread(file.fileno(), 4096, 65536)

    def is_copied() -> bool:
        before = super_block()
        run("cp", "--sparse=always", meta, data, directory)
        return super_block() == before

    wait_until(is_copied, "a copy without a commit", 60.0)


def _change(source: Path, rng: random.Random, count: int) -> None:
    """Create, rewrite, rename and remove files on the host."""
    old = sorted(path for path in source.rglob("f*") if not path.is_symlink())
    for path in rng.sample(old, min(count, len(old))):
        match rng.randrange(3):
            case 0:
                path.unlink()
            case 1:
                path.write_bytes(rng.randbytes(rng.randrange(40_000)))
            case 2:
                path.rename(path.with_name(path.name + "r"))
    for _ in range(count):
        path = source / f"d{rng.randrange(4)}" / f"d{rng.randrange(3)}" / f"f{rng.getrandbits(200):x}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(rng.randbytes(rng.choice((0, 100, 5000, 30_000, 90_000))))
        match rng.randrange(10):
            case 0:
                os.link(path, source / f"link{rng.getrandbits(32)}")
            case 1:
                os.symlink(path.name, path.with_name(f"symlink{rng.getrandbits(32)}"))


def _work(source: Path, tops: list[Path], rng: random.Random, number: int) -> None:
    """Run the programs of one round, each on any of the mounts."""
    if number == 0:
        run("tar", "-C", source, "-cf", source.with_suffix(".tar"), ".")
        (tops[0] / "tree").mkdir()
        run("tar", "-C", tops[0] / "tree", "-xf", source.with_suffix(".tar"))
        run(*_GIT, "init", "-q", "--template=", tops[0] / "repository")
    else:
        run("rsync", "-aH", "--delete", *(["--inplace"] if number % 2 else []), f"{source}/", tops[-1] / "tree")
    repository = rng.choice(tops) / "repository"
    for path in rng.sample(sorted(source.glob("d*/d*/f*")), 6):
        target = repository / f"file{rng.randrange(9)}"
        shutil.copyfile(path, target)
        os.setxattr(target, f"user.a{rng.randrange(3)}", rng.randbytes(rng.randrange(600)))
    run(*_GIT, "-C", repository, "add", "-A")
    run(*_GIT, "-C", repository, "commit", "-q", "--allow-empty", "-m", f"round {number}")
    if number % 2:
        run(*_GIT, "-C", repository, "gc", "-q", "--prune=now")
    with contextlib.closing(sqlite3.connect(tops[0] / "database")) as database:
        database.execute("create table if not exists t (k integer primary key, v blob)")
        for _ in range(3):
            with database:
                rows = [(rng.randrange(300), rng.randbytes(rng.randrange(3000))) for _ in range(40)]
                database.executemany("replace into t values (?, ?)", rows)
                database.execute("delete from t where k % 5 = ?", [rng.randrange(5)])
        database.execute("vacuum")
