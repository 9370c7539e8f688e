"""A small volume with an archive, and the commands for it."""

import json
import os
import stat
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from scoutfs.api import Inode, MountedVolume
from scoutfs.archive.files.lock_files import RECORDS
from scoutfs.archive.files.policy import DAY
from scoutfs.archive.files.volume import ArchivedVolume
from tests.mounted.archive.servers import credentials
from tests.mounted.cluster import Cluster, Mount, Volume, wait_until

MIB = 1 << 20
CONSTANTS = {
    "scoutfs.tools.status.gather._ARCHIVE_TIMEOUT": 60,
    "scoutfs.archive.service.TICK": 0.2,
    "scoutfs.archive.targets.packs.OBJECT_SIZE": 10 * MIB,
    "scoutfs.archive.targets.retries.REQUEST_PATIENCE": 0.5,
    "scoutfs.archive.targets.retries.UPLOAD_PATIENCE": 20,
    "scoutfs.archive.jobs.copier.PACK_SIZE": 16 * MIB,
    "scoutfs.archive.jobs.expiry.REPACK_GAIN": 0,
}


class Site:
    """One member of a new volume with `size` of data; `target` is an empty directory.

    prepare: called before the volume is mounted
    """

    def __init__(
        self, cluster: Cluster, *options: str, size: str = "1G", prepare: Callable[[Volume], None] = lambda volume: None
    ) -> None:
        self.cluster, self.target = cluster, cluster.directory / "target"
        self.target.mkdir()
        cluster.constants |= CONSTANTS
        cluster.environment |= credentials(cluster.directory)
        images, slots = [str(cluster.image(name, 64 << 30)) for name in ("meta", "data")], cluster.slot_addresses(1)
        cluster.run("mkfs.scoutfs", "-A", "-d", size, "-Q", f"0,{slots[0]}", *images)
        self.volume = Volume(images[1], slots, images[0])
        prepare(self.volume)
        self.mount = cluster.mount(self.volume, 0, "wait=60", *options)
        self.root = self.mount.directory

    def init(self, *settings: str) -> Site:
        self.archive("init", self.root, self.target, *settings)
        return self

    def serve(self, mount: Mount | None = None) -> Any:
        return self.cluster.fork(
            "scoutfs", "archive", "serve", str((mount or self.mount).directory), constants=self.cluster.constants
        )

    def archive(self, *words: object, check: bool = True) -> subprocess.CompletedProcess[str]:
        return self.cluster.run("scoutfs", "archive", *map(str, words), check=check, timeout=200)

    def refusal(self, *words: object) -> str:
        done = self.archive(*words, check=False)
        assert (done.returncode, "Traceback" in done.stderr) == (1, False), done
        return done.stderr

    def status(self) -> dict[str, Any]:
        return json.loads(self.archive("status", "--json", self.root, check=False).stdout)

    def await_problem(self, text: str) -> None:
        wait_until(lambda: text in "\n".join(self.status()["problems"]), f"the problem '{text}'", 60)

    def let_days_pass(self, days: float, target: Path | None = None) -> None:
        """Advance both clocks by which copies expire: the objects get older, and so do the rounds of the volume."""
        for path in (target or self.target).rglob("*"):
            os.utime(path, (0, path.stat().st_mtime - days * DAY))
        self.advance_uptime(days)

    def advance_uptime(self, days: float) -> None:
        volume = ArchivedVolume(str(self.root))
        with volume, volume.locked(RECORDS):
            if note := volume.note("rounds"):
                volume.set_note("rounds", **note | {"uptime": note["uptime"] - days * DAY})

    def listed(self, path: Path) -> dict[str, Any]:
        return json.loads(self.archive("ls", "--json", path).stdout)

    def state(self, path: Path) -> str:
        return self.listed(path)["state"]

    def pack_of(self, path: Path) -> Path:
        return self.target / self.listed(path)["objects"][0]

    def file(self, name: str, size: int = 100_000, action: str = "") -> tuple[Path, bytes]:
        """Write a file of random bytes, and run an action for it."""
        (path := self.root / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data := os.urandom(size))
        if action:
            self.archive(action, path)
        return path, data


def inode_of(path: Path) -> Inode:
    with MountedVolume(path) as file:
        return file.own_inode()


def read(path: Path, timeout: float = 100) -> bytes:
    """Read a file in a process that can be killed."""
    return subprocess.run(["cat", path], capture_output=True, check=True, timeout=timeout).stdout


def tree_of(root: Path) -> dict[str, tuple[Any, ...]]:
    """Return all that programs see of a tree, but inode numbers and ctimes."""
    found = {}
    for path in [root, *root.rglob("*")]:
        if ".scoutfs-archive" not in path.parts:
            it = path.lstat()
            contents = read(path) if stat.S_ISREG(it.st_mode) else path.is_symlink() and os.readlink(path)
            names = os.listxattr(path, follow_symlinks=False)
            xattrs = {name: os.getxattr(path, name, follow_symlinks=False) for name in names}
            numbers = it.st_mode, it.st_uid, it.st_gid, it.st_nlink, it.st_rdev, it.st_mtime_ns
            found[str(path.relative_to(root))] = (*numbers, xattrs, hash(contents))
    return found
