"""Volumes written by kernel mounts, mounted without a cluster and compared with recorded results of system calls."""

import base64
import contextlib
import ctypes
import errno
import hashlib
import json
import os
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from scoutfs.format.block import SMALL_BLOCK_SIZE, SUPER_BLKNO
from tests import kernel_images
from tests.budget import budget, soak
from tests.files.devices import Devices
from tests.files.manifests import LARGE_FILE, OFFLINE, SEGMENT_HASHED, expected_fields, manifest, without_most_alike
from tests.files.test_damaged_volumes import KILLED, LEAF
from tests.mounted.cluster import Cluster, cluster_in
from tests.sparse import data_segments

VOLUMES = budget(
    ["multi3-M2_killed", "rich-v2-merged", "crash1-D_merge"],
    [name for name in kernel_images.VOLUMES if name != "mkfs-v2"],
)
READ_SIZE = 1 << 20


@dataclass
class Mounted:
    name: str
    directory: Path

    def path(self, name: bytes) -> bytes:
        return os.path.join(os.fsencode(self.directory), name)

    def control(self, name: str) -> str:
        return (self.directory / ".scoutfs" / name).read_text()


@contextlib.contextmanager
def mounted_in(directory: Path, name: str) -> Iterator[Mounted]:
    with contextlib.contextmanager(cluster_in)(directory) as cluster:
        meta, data = kernel_images.unpack_volume(name, directory)
        yield mount_read_only(cluster, name, meta, data)


def mount_read_only(cluster: Cluster, name: str, meta: Path, data: Path, *options: str) -> Mounted:
    done = cluster.try_mount(str(data), ",".join(["ro", "norecovery", f"metadev_path={meta}", *options]), name)
    assert done.returncode == 0, done.stderr
    return Mounted(name, cluster.directory / name)


@pytest.fixture(scope="module", params=VOLUMES)
def mounted(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mounted]:
    with mounted_in(tmp_path_factory.mktemp("reading"), request.param) as volume:
        yield volume


@pytest.fixture(scope="module")
def rich(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mounted]:
    with mounted_in(tmp_path_factory.mktemp("reading"), "rich-v2-merged") as volume:
        yield volume


def walk(top: bytes, path: bytes = b".") -> Iterator[bytes]:
    yield path
    with os.scandir(os.path.join(top, path)) as entries:
        listed = list(entries)
    for entry in listed:
        below = path + b"/" + entry.name
        found = os.lstat(os.path.join(top, below))
        assert (entry.inode(), entry.is_symlink()) == (found.st_ino, stat.S_ISLNK(found.st_mode))
        if entry.is_dir(follow_symlinks=False):
            yield from walk(top, below)
        else:
            assert not stat.S_ISDIR(found.st_mode)
            yield below


def described(path: bytes, expected: dict[str, Any]) -> dict[str, Any]:
    """Return the results of system calls for a path, under the names in the manifest."""
    status = os.lstat(path)
    found: dict[str, Any] = {name: getattr(status, f"st_{name}") for name in ("ino", "size", "blocks", "blksize")}
    found |= {name: getattr(status, f"st_{name}") for name in ("uid", "gid", "nlink")}
    found["mode"] = f"{status.st_mode:o}"
    found |= {f"{time}_ns": getattr(status, f"st_{time}_ns") for time in ("atime", "mtime", "ctime")}
    if stat.S_ISLNK(status.st_mode):
        target = os.readlink(path)
        found |= {"target_b64": base64.b64encode(target).decode(), "target_len": len(target)}
    if stat.S_ISCHR(status.st_mode) or stat.S_ISBLK(status.st_mode):
        found["rdev"] = [os.major(status.st_rdev), os.minor(status.st_rdev)]
    xattrs = {name: attribute(path, name) for name in os.listxattr(path, follow_symlinks=False)}
    found |= {"xattrs": xattrs} if xattrs else {}
    # hidden from listings, but readable by name
    if "hidden_xattrs" in expected:
        found["hidden_xattrs"] = {name: attribute(path, name) for name in expected["hidden_xattrs"]}
    if stat.S_ISREG(status.st_mode):
        found |= contents(path, status.st_size, expected)
    return found


def attribute(path: bytes, name: str) -> str:
    return os.getxattr(path, name, follow_symlinks=False).hex()


def contents(path: bytes, size: int, expected: dict[str, Any]) -> dict[str, Any]:
    fd = os.open(path, os.O_RDONLY)
    try:
        if size > LARGE_FILE:
            segments = [
                [start, length, hashed(fd, start, min(length, SEGMENT_HASHED))] for start, length in data_segments(fd)
            ]
            return {"data_segments_sha256": segments}
        return {"sha256": hashed(fd, 0, size)}
    except OSError as error:
        if error.errno != errno.ENODATA:
            raise
        return {"sha256": OFFLINE}
    finally:
        os.close(fd)


def hashed(fd: int, offset: int, length: int) -> str:
    digest = hashlib.sha256()
    while length:
        piece = os.pread(fd, min(READ_SIZE, length), offset)
        assert piece
        digest.update(piece)
        offset, length = offset + len(piece), length - len(piece)
    return digest.hexdigest()


@soak
def test_system_calls_return_the_recorded_results_for_every_path(mounted: Mounted):
    expected = manifest(mounted.name)
    paths = list(walk(os.fsencode(mounted.directory)))
    assert len(set(paths)) == len(paths)
    if mounted.name == "rich-v1":
        # its manifest is incomplete
        assert len(paths) == 5645
        assert expected.keys() < set(paths)
    else:
        assert set(paths) == expected.keys()
    for path, entry in without_most_alike(expected).items():
        wanted = expected_fields(entry)
        if stat.S_ISREG(int(wanted["mode"], 8)) and not int(entry.get("attr_x", {}).get("offline_blocks", 0)):
            wanted["blksize"] = 16 << 10  # the kernel module has no request to save
        # no system call returns this through FUSE
        for field in ("attr_x", "fiemap"):
            wanted.pop(field, None)
        wanted["size"] = wanted.get("target_len", wanted["size"])  # the kernel module counts the NUL of a target
        found = described(mounted.path(path), wanted)
        if mounted.name == "fresh-v2" and path == b".":
            # its mount had changed atimes only in memory
            del found["atime_ns"], wanted["atime_ns"]
        assert found == wanted, path
    assert mounted.control("errors") == ""


# -- directories by cookie ---------------------------------------------------------------------------------------------


class Dirent(ctypes.Structure):
    _fields_ = (
        ("d_ino", ctypes.c_uint64),
        ("d_off", ctypes.c_int64),
        ("d_reclen", ctypes.c_uint16),
        ("d_type", ctypes.c_uint8),
        ("d_name", ctypes.c_char * 256),
    )


class Directory:
    """A directory, read like readdir(3)."""

    def __init__(self, path: bytes) -> None:
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._libc.opendir.restype = ctypes.c_void_p
        self._libc.readdir64.restype = ctypes.POINTER(Dirent)
        self._stream = ctypes.c_void_p(self._libc.opendir(path))
        assert self._stream.value, path

    def __enter__(self) -> Directory:
        return self

    def __exit__(self, *exception: object) -> None:
        self._libc.closedir(self._stream)

    def read(self) -> list[Any] | None:
        """Return inode number, offset, type and name of the next entry, in the format of the manifests."""
        ctypes.set_errno(0)
        found = self._libc.readdir64(self._stream)
        if not found:
            assert ctypes.get_errno() == 0
            return None
        entry = found.contents
        return [entry.d_ino, entry.d_off, entry.d_type, base64.b64encode(entry.d_name).decode()]

    def read_all(self) -> list[list[Any]]:
        return list(iter(self.read, None))

    def seek(self, offset: int) -> None:
        self._libc.seekdir(self._stream, ctypes.c_long(offset))


@soak
def test_listings_from_any_offset_match_the_kernel_module(mounted: Mounted):
    lines = kernel_images.recording(mounted.name, "readdir.jsonl", "recovered-readdir.jsonl").splitlines()
    assert lines
    for recorded in map(json.loads, lines):
        expected = recorded["ents"]
        with Directory(mounted.path(base64.b64decode(recorded["dir_b64"]))) as directory:
            assert directory.read_all() == expected, recorded["dir"]
            places = range(len(expected)) if len(expected) < 100 else range(0, len(expected), len(expected) // 20)
            for place in reversed(places):
                directory.seek(expected[place][1])
                assert directory.read() == (expected[place + 1] if place + 1 < len(expected) else None)
            directory.seek(0)
            assert directory.read_all() == expected


def test_a_damaged_volume_shows_everything_that_can_be_read(tmp_path: Path):
    """A leaf of a log tree and the super block of the data device are zeroed."""
    with contextlib.contextmanager(cluster_in)(tmp_path) as cluster:
        devices = Devices(*kernel_images.unpack_volume(KILLED, tmp_path))
        with devices.without(LEAF), devices.without(SUPER_BLKNO, SMALL_BLOCK_SIZE, data=True):
            volume = mount_read_only(cluster, KILLED, devices.meta, devices.data)
            top = os.fsencode(volume.directory)
            expected = manifest(KILLED)
            found = list(walk(top))
            assert len(found) >= 64
            for path in {path for path in found if path in expected and "sha256" in expected[path]}:
                contents = Path(os.fsdecode(volume.path(path))).read_bytes()
                assert hashlib.sha256(contents).hexdigest() == expected[path]["sha256"]
            assert os.listdir(volume.path(b"lost+found"))
            with pytest.raises(OSError, match=os.strerror(errno.EIO)):
                os.stat(volume.path(b"own1"))
            assert f"btree block {LEAF}: " in volume.control("log")
