"""The incremental backup of `docs/how-to/backup.md`, with the program and the command from there."""

import random
import re
import shlex
import shutil
import subprocess
import sys
import textwrap
from functools import partial
from pathlib import Path

import pytest

from scoutfs.host.waiting import within
from tests.budget import SEED, budget, soak
from tests.mounted.archive.site import Site
from tests.mounted.cluster import BIN, Cluster

DOCUMENT = Path(__file__).parents[2] / "docs/how-to/backup.md"


def the_program() -> str:
    """Return the program `changed.py` of the document."""
    _, found, rest = DOCUMENT.read_text().partition('    """Print the paths that changed')
    lines = (found + rest).split("\n")
    end = next(number for number, line in enumerate(lines) if line and not line.startswith("    "))
    return textwrap.dedent("\n".join(lines[:end]))


def the_command(source: Path, target: Path) -> list[str]:
    """Return the command of the document that copies what is in the file `list`."""
    command = re.search(r"^    (rsync .*--files-from=list) /snap/ /backup/$", DOCUMENT.read_text(), re.MULTILINE)
    assert command
    return [*shlex.split(command[1]), f"{source}/", f"{target}/"]


def change(root: Path, rng: random.Random) -> None:
    """Make a random change below `root`, without its control directory."""
    found = [path for path in sorted(root.rglob("*")) if ".scoutfs" not in path.parts]
    directories = [root, *(path for path in found if path.is_dir())]
    new = rng.choice(directories) / rng.choice("abcd")
    action = rng.choice(("write", "write", "mkdir", "mkdir", "move", "move", "link", "delete", "chmod"))
    if action == "write" and not new.is_dir():
        new.write_text(str(rng.random()))
    elif action == "mkdir" and not new.exists():
        new.mkdir()
    elif found:
        path = rng.choice(found)
        if action == "move" and path not in (new, *new.parents) and not new.exists():
            path.rename(new)
        elif action == "link" and path.is_file() and not new.exists():
            new.hardlink_to(path)
        elif action == "delete" and path.is_dir():
            # rarely, so that trees become deep
            if rng.random() < 0.2:
                shutil.rmtree(path)
        elif action == "delete":
            path.unlink()
        elif action == "chmod":
            path.chmod(rng.choice((0o700, 0o750, 0o755)))


def tree(root: Path) -> dict[str, tuple[int, bytes, str]]:
    """Return mode, contents and first name of the same inode for each path."""
    found = {}
    names: dict[int, str] = {}
    for path in sorted(root.rglob("*")):
        status = path.lstat()
        name = str(path.relative_to(root))
        found[name] = (
            status.st_mode,
            b"" if path.is_dir() else path.read_bytes(),
            names.setdefault(status.st_ino, name),
        )
    return found


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("rsync"), reason="needs rsync")
def test_only_offline_files_are_skipped(cluster: Cluster) -> None:
    site, work = Site(cluster).init(), cluster.directory
    offline, online = ["a*", "[b]", "c\\d", "e\\?", "new\nline"], ["ab", "b", "cd", "e?"]
    for name in offline + online:
        site.file(f"d/{name}")
    site.archive("release", *(site.root / "d" / name for name in offline))
    (find,) = re.findall(r"^    (scoutfs find .*)", DOCUMENT.read_text(), re.MULTILINE)
    find = find.replace("/dev/vg/snap", f"-m {site.volume.metadev} {site.volume.device}")
    cluster.run("sh", "-c", f"cd {work}; {BIN}/{find}")
    (work / "list").write_text("".join(f"/d/{name}\0" for name in ["", *offline, *online]))
    command = [*the_command(site.root, work / "backup"), "--exclude-from=offline"]
    subprocess.run(command, cwd=work, check=True, timeout=60)
    assert sorted(path.name for path in (work / "backup/d").iterdir()) == online


@soak
@pytest.mark.slow
def test_incremental_backups_follow_all_changes(cluster: Cluster) -> None:
    if not shutil.which("rsync"):
        pytest.skip("needs rsync")
    volume = cluster.volume(1, loop=False, devices=2)
    mount = cluster.mount(volume, 0, "wait=20")
    work, backup = cluster.directory / "work", cluster.directory / "backup"
    work.mkdir()
    backup.mkdir()
    (work / "changed.py").write_text(the_program())

    def back_up() -> None:
        cluster.run("scoutfs", "sync", "-p", str(mount.directory))
        words = [sys.executable, "changed.py", volume.device, str(volume.metadev), "state"]
        with (work / "list").open("wb") as listed:
            subprocess.run(words, cwd=work, stdout=listed, check=True, timeout=60)
        rsync = partial(subprocess.run, the_command(mount.directory, backup), cwd=work, capture_output=True, timeout=60)
        if b"[generator] get_acl" in (done := rsync()).stderr:  # a bug of rsync, also between directories on ext4
            done = rsync()
        assert done.returncode == 0, done.stderr
        (work / "state.new").replace(work / "state")
        assert tree(backup) == tree(mount.directory)

    # only the moved directory itself is in the index
    (mount.directory / "a" / "b" / "c").mkdir(parents=True)
    (mount.directory / "a" / "b" / "c" / "file").touch()
    (mount.directory / "other" / "below").mkdir(parents=True)
    (mount.directory / "other" / "below" / "link").hardlink_to(mount.directory / "a" / "b" / "c" / "file")
    back_up()
    (mount.directory / "a").rename(mount.directory / "moved")
    back_up()
    rng = random.Random(SEED)
    for _ in range(budget(2, 100)):
        for _ in range(rng.choice((3, 50))):
            within(20, lambda: change(mount.directory, rng) or "done")
        back_up()
