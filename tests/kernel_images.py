"""Volumes that the kernel wrote, stored as sparse tar files in `data/kernel/img`."""

import atexit
import fcntl
import io
import lzma
import os
import pickle
import shutil
import tarfile
import tempfile
from collections.abc import Callable
from pathlib import Path

from tests.memory import Image
from tests.sparse import data_segments

_HERE = Path(__file__).parent / "data" / "kernel" / "img"
_VARIABLE = "SCOUTFS_TEST_VOLUMES"
"""Environment variable with the folder of the unpacked volumes."""

VOLUMES = (
    *("mkfs-v2", "fresh-v2", "rich-v1", "rich-v2", "rich-v2-merged"),
    *("multi3-M1_busy3", "multi3-M2_killed", "multi3-M3_reclaimed", "multi3-final"),
    *("crash1-A_synced", "crash1-B_openunlinked", "crash1-C_dirty", "crash1-D_merge", "crash1-E_midwork"),
    "crash1-KILL",
)
"""Volumes that only the kernel module has written."""

MIXED = "mixed-clean"
"""Volume that mounts of the kernel and of ours have written together; its manifest has its own format."""


def unpack(name: str, role: str, path: Path) -> Path:
    """Write the "meta" or "data" device of volume `name` to `path`, with holes."""
    with (_unpacked(name) / role).open("rb") as source, path.open("wb") as target:
        target.truncate(os.fstat(source.fileno()).st_size)
        for offset, size in data_segments(source.fileno()):
            target.seek(offset)
            while size:
                done = os.sendfile(target.fileno(), source.fileno(), offset, size)
                offset, size = offset + done, size - done
    return path


def unpack_volume(name: str, path: Path) -> tuple[Path, Path]:
    """Write both devices of volume `name` into the directory `path`, with holes; return (metadata, data)."""
    return unpack(name, "meta", path / "m"), unpack(name, "data", path / "d")


def load(name: str, role: str) -> Image:
    """Return the "meta" or "data" device of volume `name`."""
    return Image.of_file(_unpacked(name) / role)


def shared_folder(parent: Path | None = None) -> Path:
    """Return the folder of the unpacked volumes, for this process and those that it starts after this call.

    parent: folder in which the first call creates it
    """
    if _VARIABLE not in os.environ:
        os.environ[_VARIABLE] = tempfile.mkdtemp(prefix="scoutfs-volumes-", dir=parent)
        atexit.register(shutil.rmtree, os.environ[_VARIABLE], ignore_errors=True)
    return Path(os.environ[_VARIABLE])


def made_once[Value](name: str, make: Callable[[], Value]) -> Value:
    """Return the result of `make`, which only the first process of a test run calls; `name` identifies it."""
    with (shared_folder() / f"{name}.pickle").open("a+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        if not (stored := file.read()):
            file.write(stored := pickle.dumps(make()))
    return pickle.loads(stored)


def _unpacked(name: str) -> Path:
    """Return the folder with the devices "meta" and "data" of volume `name`, which are read-only.

    The first process of a test run that needs a volume unpacks it for all.
    """
    archive = _HERE / name / "volume.tar.xz"
    target = shared_folder() / name
    with target.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not target.exists():
            new = target.with_suffix(".new")
            # decompressed at once: seeking backwards in a compressed file restarts it
            with tarfile.open(fileobj=io.BytesIO(lzma.decompress(archive.read_bytes()))) as stored:
                for role in ("meta", "data"):
                    member = stored.getmember(f"{role}.img")
                    member.name = role
                    stored.extract(member, new)
            new.rename(target)
    return target


def recording(name: str, *files: str) -> bytes:
    """Return the first recorded one of `files` about volume `name`, `.xz` or not.  Raises FileNotFoundError."""
    for file in files:
        for path in (_HERE / name / file, _HERE / name / f"{file}.xz"):
            if path.exists():
                data = path.read_bytes()
                return lzma.decompress(data) if path.suffix == ".xz" else data
    raise FileNotFoundError(f"{_HERE / name} has no {' or '.join(files)}")


def printed(name: str) -> str:
    """Return the output of the original's print command for the metadata device of volume `name`."""
    return recording(name, "print.txt", "print-crashed.txt", "print-after-mkfs.txt").decode("ascii")
