"""Descriptions of many inodes in one request."""

import errno
import os
import struct
from collections.abc import Iterator

import pytest

from scoutfs.api import MountedVolume, QuotaSource, ScoutfsError
from scoutfs.archive.files import quotas
from scoutfs.format import ioctl as abi
from tests.mounted.archive.site import Site
from tests.mounted.cluster import cluster_in


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    for cluster in cluster_in(tmp_path_factory.mktemp("archive")):
        made = Site(cluster)
        for number in range(300):
            made.file(f"many/{number}", number % 3 * 5000)
        (made.root / "link").symlink_to("t" * 3000)
        os.link(made.root / "many/1", made.root / "second-name")
        os.setxattr(made.root / "many/2", "user.long", bytes(9000))
        os.setxattr(made.root / "many/100", "user.huge", bytes(60_000))
        with (made.root / "many/200").open("wb") as file:
            for block in range(0, 1000, 2):
                os.pwrite(file.fileno(), b"x", block * 4096)
        yield made


@pytest.fixture
def volume(site: Site) -> Iterator[MountedVolume]:
    with MountedVolume(site.root) as opened:
        opened.commit()
        opened.changes(1 << 63)  # for the latest commits
        yield opened


def inos_of(site: Site, *names: object) -> list[int]:
    return [(site.root / str(name)).lstat().st_ino for name in names]


def watch(volume: MountedVolume, refusal=lambda ioctl, inos: 0) -> list[abi.Ioctl]:
    """Return a list that takes all requests; `refusal` returns the errno with which one fails."""
    call, seen = volume._call, []

    def watched(ioctl: abi.Ioctl, *arguments, **fields):
        seen.append(ioctl)
        inos = struct.unpack(f"<{fields['count']}Q", arguments[1]) if "count" in fields else [fields["ino"]]
        if number := refusal(ioctl, inos):
            raise ScoutfsError("refused", number)
        return call(ioctl, *arguments, **fields)

    volume._call = watched
    return seen


def test_describe_all_matches_single_requests(site: Site, volume: MountedVolume):
    inos = [*inos_of(site, "link", ".", "many", *(f"many/{number}" for number in range(300))), 1 << 40, 0, 1]
    for order in (inos, inos[::-1]):
        found = list(volume.describe_all(iter(order)))
        assert [(ino, it and it._replace(extents=None)) for ino, it in found] == [
            (ino, volume.describe(ino)) for ino in order
        ]
    assert all(it.extents in (None, list(volume.extents(ino))) for ino, it in found if it)
    assert dict(found)[inos[0]].target == b"t" * 3000


def test_small_inodes_share_requests_even_for_their_quota(site: Site, volume: MountedVolume):
    inos, seen = inos_of(site, *(f"many/{number}" for number in range(3, 99))), watch(volume)
    charged = [quotas.quota_marks(volume, file, [QuotaSource.UID]) for _, file in volume.describe_all(inos)]
    assert [int(size) for marks in charged for size in marks.values()] == [0, 8192, 12288] * 32
    assert len(seen) <= 4


def test_a_huge_inode_takes_requests_of_its_own(site: Site, volume: MountedVolume):
    inos, seen = inos_of(site, *(f"many/{number}" for number in range(90, 111))), watch(volume)
    assert dict(volume.describe_all(inos))[inos[10]].xattrs == {b"user.huge": bytes(60_000)}
    assert len(seen) <= 8


def test_a_damaged_inode_affects_only_itself(site: Site, volume: MountedVolume):
    inos = inos_of(site, *(f"many/{number}" for number in range(10)))
    watch(volume, lambda ioctl, asked: errno.EIO * (inos[4] in asked))
    found = dict(volume.describe_all(inos))
    assert found.pop(inos[4]).errno == errno.EIO
    assert [it.inode.ino for it in found.values()] == inos[:4] + inos[5:]


def test_an_incomplete_attribute_is_damage_only_in_a_linked_file(site: Site, volume: MountedVolume):
    """The deletion of an inode takes several transactions, and one may end between two parts of an attribute."""
    items = volume._items

    def without_first_part(*arguments):
        inode, _, *rest = items(*arguments)
        return [inode, *rest]

    volume._items = without_first_part
    path = site.root / "half-deleted"
    with path.open("wb"):
        os.setxattr(path, "user.long", bytes(9000))
        ino = path.stat().st_ino
        with pytest.raises(ScoutfsError, match="part 0 is missing"):
            volume.describe(ino)
        path.unlink()
        assert volume.describe(ino).xattrs == {}
        volume._items = items
        assert volume.describe(ino).xattrs == {b"user.long": bytes(9000)}


def test_describe_all_needs_root(volume: MountedVolume):
    os.seteuid(7)
    try:
        with pytest.raises(ScoutfsError) as caught:
            volume._call(abi.GET_MANY_ITEMS, os.O_RDONLY, struct.pack("<Q", 1), count=1, room=4096)
    finally:
        os.seteuid(0)
    assert caught.value.errno == errno.EPERM


def test_a_description_has_a_bounded_number_of_names(
    site: Site, volume: MountedVolume, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("scoutfs.ioctl.mounted_volume.NAMES_MAX", 100)
    found = [volume.describe(ino) for ino in inos_of(site, "second-name", "many/3")]
    assert [(len(file.names), file.lacks_names) for file in found] == [(1, True), (1, False)]
