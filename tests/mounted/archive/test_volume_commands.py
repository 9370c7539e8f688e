"""Each command that writes or copies a volume runs on an archived one, and then a month passes.

Afterwards every file reads as it did, from the volume and from its copy, unless the status names it.
"""

import contextlib
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from scoutfs.format.block import LARGE_BLOCK_SIZE
from tests.memory import Image
from tests.mounted.archive.site import Site, inode_of, read
from tests.mounted.cluster import Cluster, Volume, cluster_in


class Archived(Site):
    """Site with an offline, a sparse offline, a copied and a pinned file; `model` has the contents by name."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster, size="128M")
        self.init()
        self.model: dict[str, bytes] = {}
        for name in ("d/cold", "d/warm", "d/pinned", "d/sparse"):
            self.add(name)
        os.truncate(self.root / "d/sparse", 300_000)
        self.model["d/sparse"] += bytes(200_000)
        self.archive("pin", self.root / "d/pinned")
        self.archive("copy", self.root / "d/warm", self.root / "d/pinned")
        self.release()

    @property
    def devices(self) -> tuple[str, str]:
        return str(self.volume.metadev), self.volume.device

    def add(self, name: str, action: str = "") -> Path:
        path, self.model[name] = self.file(name, action=action)
        return path

    def release(self) -> None:
        self.archive("release", self.root / "d/cold", self.root / "d/sparse")

    def scoutfs(self, *words: object, status: int = 0) -> str:
        done = self.cluster.run("scoutfs", *map(str, words), check=False)
        assert done.returncode == status, done
        return done.stdout + done.stderr

    @contextlib.contextmanager
    def unmounted(self, *options: str) -> Iterator[None]:
        self.mount.umount()
        yield
        self.mount = self.cluster.mount(self.volume, 0, "wait=60", *options)


def month_passes(site: Site) -> None:
    """Collect at the start and the end of `keep-deleted`, and after the day of grace."""
    for days in (0, 31, 2):
        site.let_days_pass(days)
        site.archive("collect", site.root, check=False)


def assert_intact(site: Site, model: dict[str, bytes]) -> None:
    """Assert that each file has an intact copy, and reads right."""
    paths = [site.root / name for name in model]
    site.archive("verify", site.root)
    assert {site.state(path) for path in paths} <= {"copied", "offline"}
    site.archive("recall", site.root)
    assert [name for name, data in model.items() if read(site.root / name) != data] == []


def assert_survives(site: Archived) -> None:
    site.archive("copy", site.root)
    month_passes(site)
    assert_intact(site, site.model)


@pytest.fixture
def site(cluster: Cluster) -> Archived:
    return Archived(cluster)


@pytest.fixture
def new(cluster: Cluster) -> Iterator[Site]:
    """Another volume, without an archive."""
    for other in cluster_in(cluster.directory / "new"):
        yield Site(other, size="128M")


@pytest.mark.slow
def test_commands_that_change_the_configuration(site: Archived) -> None:
    meta, data = site.devices
    key = site.cluster.directory / "key"
    site.scoutfs("resize-devices", "-p", site.root, "-d", "256M")
    site.scoutfs("quota", "set", site.root, "--user", "1000", "1G")
    site.scoutfs("quota-wipe", "-p", site.root)
    site.scoutfs("member", "lead", "0", site.root)
    site.scoutfs("key", "new", key)
    with site.unmounted(f"key_file={key}"):
        site.scoutfs("trim", "-m", meta, data)
        site.scoutfs("change-format-version", "--offline", "-V", "2", meta, data)
        site.scoutfs("change-quorum-config", "--offline", "-Q", f"0,{site.cluster.slot_addresses(2)[1]}", meta)
        site.scoutfs("change-fencing", "daemon", "-m", meta, data)
        site.scoutfs("change-intent-log", "off", meta)
        for answer in ("yes", "never"):
            site.scoutfs("change-kernel-hosts", answer, meta)
    assert_survives(site)


@pytest.mark.slow
def test_a_new_data_device(site: Archived) -> None:
    site.archive("pin", "--remove", site.root / "d/pinned")
    site.archive("release", site.root)
    with site.unmounted():
        site.volume.device = str(site.cluster.image("empty", 64 << 30))
        site.scoutfs("prepare-empty-data-device", *site.devices)
    assert_survives(site)


def test_commands_that_change_files(site: Archived) -> None:
    cold, warm, pinned = (site.root / "d" / name for name in ("cold", "warm", "pinned"))
    block = "-o", 0, "-l", 4096
    assert "has an archive" in site.scoutfs("punch-offline", "-V", inode_of(cold).data_version, *block, cold, status=1)
    assert "has an archive" in site.scoutfs("release", "--any-version", warm, status=1)
    site.scoutfs("setattr", "-V", 1, "-s", 10, "-o", warm, status=1)
    site.scoutfs("set-attr-x", "-v", 1, warm, status=1)
    site.scoutfs("set-attr-x", "-p", 7, "-t", 1, cold)
    for source, target in ((cold, warm), (warm, cold)):
        site.scoutfs("move-blocks", source, "-f", 0, "-l", 4096, target, "-t", "1M", status=1)
    site.scoutfs("move-blocks", warm, "-f", 0, "-l", 4096, pinned, "-t", 102_400)
    assert (site.state(warm), site.state(pinned)) == ("new", "new")
    site.model["d/pinned"] += bytes(2400) + site.model["d/warm"][:4096]
    site.model["d/warm"] = bytes(4096) + site.model["d/warm"][4096:]
    assert_survives(site)


@pytest.mark.slow
def test_staged_bytes_that_differ_from_the_copy_are_a_conflict(site: Archived) -> None:
    cold, other = site.root / "d/cold", site.cluster.directory / "other"
    other.write_bytes(os.urandom(100_000))
    site.scoutfs("stage", "-V", inode_of(cold).data_version, other, cold)
    assert site.archive("release", cold, check=False).returncode == 1
    month_passes(site)
    assert "d/cold" in "\n".join(site.status()["problems"])
    site.archive("resolve", "--take", "copy", cold)
    assert_survives(site)


@pytest.mark.slow
def test_a_file_made_offline_by_setattr_is_reported_as_lost(site: Archived) -> None:
    (path := site.root / "made").touch()
    site.scoutfs("setattr", "-V", 1, "-s", 100_000, "-o", path)
    assert "made" in site.refusal("verify", site.root)
    assert site.state(path) == "lost"


@pytest.mark.slow
def test_a_duplicate_on_the_same_volume_gets_its_own_copy(site: Archived) -> None:
    site.scoutfs("sync", site.root)
    site.scoutfs("cp", site.root / "d/warm", duplicate := site.root / "duplicate")
    assert site.state(duplicate) == "new"
    site.model["duplicate"] = site.model.pop("d/warm")
    (site.root / "d/warm").unlink()
    assert_survives(site)


@pytest.mark.slow
def test_a_rescue_copy_leaves_the_archive_alone_until_it_is_adopted(site: Archived, new: Site) -> None:
    """These are the steps of docs/how-to/rescue.md."""
    with site.unmounted():
        assert "restore --merge" in site.scoutfs("cp", "-r", "-m", *site.devices, "/", new.root, status=1)
    assert "has no archive" in new.refusal("collect", new.root)
    month_passes(site)
    site.archive("verify", site.root)
    new.archive("restore", "--merge", new.root, site.target)
    new.archive("adopt", new.root)
    assert "it is pinned" in new.refusal("release", new.root / "d/pinned")
    new.archive("copy", new.root)
    new.target = site.target
    month_passes(new)
    assert_intact(new, site.model)


@pytest.mark.slow
def test_a_new_volume_on_the_same_devices_does_not_take_the_archive(site: Archived) -> None:
    with site.unmounted():
        site.scoutfs("mkfs", "-Aff", "-d", "128M", "-Q", f"0,{site.volume.slots[0]}", *site.devices)
    assert "holds the archive of another volume" in site.refusal("init", site.root, site.target)
    site.archive("restore", site.root, site.target)
    site.archive("adopt", site.root)
    assert_survives(site)


@pytest.mark.slow
def test_a_snapshot_is_mounted_and_rolled_back(site: Archived) -> None:
    with site.unmounted():
        for device in site.devices:
            subprocess.run(["cp", "--sparse=always", device, f"{device}.snapshot"], check=True, timeout=60)
    site.add("later", "release")
    meta, data = (f"{device}.snapshot" for device in site.devices)
    snapshot = site.cluster.mount(Volume(data, {}, meta), None, "ro", "norecovery", name="snapshot")
    site.refusal("collect", snapshot.directory)
    snapshot.umount()
    with site.unmounted():
        for device in site.devices:
            shutil.move(f"{device}.snapshot", device)
    month_passes(site)
    assert "--force" in site.refusal("adopt", site.root)
    site.archive("adopt", "--force", site.root)
    month_passes(site)
    site.archive("undelete", site.root / "later")
    site.archive("collect", "--end-hold", site.root)
    assert_intact(site, site.model)


def zero_leaves(meta: str, text: bytes) -> None:
    """Zero each metadata block that contains a text, so that no older version of a leaf is left either."""
    image = Image.of_file(Path(meta))
    blocks = {number * len(page) // LARGE_BLOCK_SIZE for number, page in image.pages.items()}
    with open(meta, "r+b") as file:
        for offset in (blkno * LARGE_BLOCK_SIZE for blkno in blocks):
            if text in image.read(offset, LARGE_BLOCK_SIZE):
                os.pwrite(file.fileno(), bytes(LARGE_BLOCK_SIZE), offset)


@pytest.mark.parametrize("lost", [b"in the middle", b"scoutfs.hide.archive.policy", b"scoutfs.hide.archive.head"])
@pytest.mark.slow
def test_a_repair_and_the_steps_after_it(site: Archived, lost: bytes) -> None:
    """These are the steps of docs/how-to/rescue.md."""
    undo = site.cluster.directory / "undo"
    for number in range(150):
        os.setxattr(site.add(f"many/{number}"), "user.padding", bytes(700))
    os.setxattr(site.root / "many/75", "user.mark", b"in the middle")
    if lost.endswith(b"head"):
        # these entries lie between the root's attributes and the archiver's notes, which then share no leaf
        for number in range(150):
            (site.root / f"{number:0250}").symlink_to("many")
    site.archive("copy", site.root)
    site.archive("release", *(site.root / f"many/{number}" for number in range(0, 150, 2)))
    with site.unmounted():
        zero_leaves(site.devices[0], lost)
        site.scoutfs("fsck", "-y", "--undo", undo, "-m", *site.devices, status=1)
        site.scoutfs("undo", undo, *site.devices)
        assert "scoutfs archive verify DIR" in (said := site.scoutfs("fsck", "-y", "-m", *site.devices, status=1))
    assert ("restore --merge" in said) == lost.endswith(b"policy")
    if "has no archive" in site.archive("verify", site.root, check=False).stderr:
        site.archive("restore", "--merge", site.root, site.target, check=False)
    if "read-only access" in "\n".join(site.status()["problems"]):
        site.archive("adopt", "--force", site.root)
        site.archive("verify", site.root, check=False)
    month_passes(site)
    site.archive("resolve", "--take", "copy", site.root)
    if moment := re.search(r"undelete --at (\S+)", "\n".join(site.status()["problems"])):
        site.archive("undelete", "--at", moment[1], site.root)
    site.archive("collect", "--end-hold", site.root)
    assert_survives(site)
