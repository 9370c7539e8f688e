"""Files with a recovery key, and the actions `scoutfs archive key` and `decrypt`."""

import argparse
import codecs
import errno
import os
import re
import sys
from collections.abc import Iterable, Iterator
from itertools import count
from pathlib import Path
from typing import BinaryIO

from scoutfs.archive import administration
from scoutfs.archive.files.policy import Policy
from scoutfs.archive.files.volume import ArchivedVolume, open_storage
from scoutfs.archive.targets import packs
from scoutfs.archive.targets.cipher import ArchiveKey, Decryption
from scoutfs.archive.targets.encrypted import check_key, decrypted
from scoutfs.archive.targets.targets import ColdObject, DamagedObject, NoSuchObject, Target
from scoutfs.errors import ScoutfsError, UsageError
from scoutfs.host.paths import sync_directory
from scoutfs.tools.archive.mounts import opened
from scoutfs.tools.json_output import json_line, json_name

_TEXT_MAX = 65536
_OBJECT = re.compile(r"(?P<pack>[0-9a-f]{32})\.tar|[0-9]{12}\.json\.gz")


def read_key(path: str) -> ArchiveKey:
    """Read a recovery key, also from a pipe.  Raises ScoutfsError and OSError."""
    with open(path, "rb") as file:
        data = file.read(_TEXT_MAX)
    is_wide = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        return ArchiveKey.parse(data.decode("utf-16" if is_wide else "utf-8-sig", "replace"))
    except ScoutfsError as error:
        raise ScoutfsError(f"{path}: {error}", error.errno) from error


def save_key(path: str, key: ArchiveKey) -> None:
    """Write a recovery key durably, unless an interrupted `init` has done so.  Raises ScoutfsError and OSError."""
    text = key.build().encode()
    if not (os.path.isfile(path) and os.path.getsize(path) == len(text) and Path(path).read_bytes() == text):
        _write_new(path, [text])
    with open(path, "rb") as file:
        os.fsync(file)
    sync_directory(Path(path).resolve().parent)
    if read_key(path) != key:
        raise ScoutfsError(f"{path} has other contents than were written: choose other storage", errno.EIO)


def check_place(volume: ArchivedVolume, target: str, path: str) -> None:
    """Raise ScoutfsError if a recovery key at `path` would be lost with the volume, or be stored with the archive."""
    place = Path(path).resolve()
    if target.startswith("/") and place.is_relative_to(Path(target).resolve()):
        raise ScoutfsError(f"{path} is in the target, whose readers could then decrypt it: choose another place")
    if place.parent.is_dir() and administration.is_on_volume(volume, place.parent):
        raise ScoutfsError(f"{path} is on the volume, and would be lost with it: choose another place")


def try_key(args: argparse.Namespace) -> int:
    """Run `scoutfs archive key` and return the exit status."""
    with opened(args.mount) as volume:
        check_place(volume, volume.policy.target, args.file)
        was_lost = administration.try_key(volume, read_key(args.file))
        if args.json:
            print(json_line({"archive": volume.policy.archive, "was_lost": was_lost}), end="")
        else:
            print(f"{args.file} decrypts {volume.policy.target}" + was_lost * f", and {volume.name} has its key again")
    return 0


def decrypt(args: argparse.Namespace) -> int:
    """Run `scoutfs archive decrypt` and return the exit status."""
    if not args.output and (args.json or sys.stdout.isatty()):
        raise UsageError("give --output FILE" + ("" if args.json else ", or send the output to a program such as tar"))
    folder, _, name = args.object.rpartition("/")
    found = _OBJECT.fullmatch(name)
    if found is None:
        expected = "a pack, which ends in .tar, or an object of the catalog, under the name that it has in the archive"
        raise UsageError(f"{args.object} is not {expected}")
    key = read_key(args.recovery_key)
    place = _Place(folder or "/", "packs" if found["pack"] else "catalog", args.endpoint_url, key)
    data = place.pack(found["pack"]) if found["pack"] else place.read(f"catalog/{name}")
    size = _write_new(args.output, data) if args.output else _write(sys.stdout.buffer, data)
    if args.json:
        print(json_line(json_name("file", os.fsencode(args.output)) | {"size": size}), end="")
    return 0


class _Place:
    """The folder `kind` of an archive at `url`, or any folder into which objects of that kind were downloaded."""

    def __init__(self, url: str, kind: str, endpoint: str, key: ArchiveKey) -> None:
        self._key = key
        self._storage = _storage(url, endpoint)
        top = url.removesuffix(f"/{kind}")
        marker = _storage(top or "/", endpoint).marker() if top != url else ""
        if marker:
            check_key(top, marker, key)
        self._is_key_proven = bool(marker)

    def pack(self, pack: str) -> Iterator[bytes]:
        """Yield the data of all objects of a pack."""
        for number in count():
            size = 0
            for data in self.read(packs.object_name(pack, number)):
                size += len(data)
                yield data
            if size < packs.OBJECT_SIZE:
                return

    def read(self, name: str) -> Iterator[bytes]:
        """Yield the data of an object.  Raises ScoutfsError."""
        file = os.path.basename(name)
        path = f"{self._storage.url}/{file}"
        try:
            for data in decrypted(self._storage, file, Decryption(self._key, name)):
                self._is_key_proven = True
                yield data
        except NoSuchObject as error:
            raise ScoutfsError(f"{path} is missing", errno.ENOENT) from error
        except ColdObject as error:
            self._storage.thaw(file)
            raise ScoutfsError(f"{path} is in cold storage: try again when it has thawed", errno.EAGAIN) from error
        except DamagedObject as error:
            if self._is_key_proven:
                raise
            text = f"{path} cannot be decrypted: either the key is wrong, or its start or its name has been changed"
            raise ScoutfsError(text, errno.EBADMSG) from error


def _storage(url: str, endpoint: str) -> Target:
    return open_storage(Policy("", url, endpoint))


def _write_new(path: str, data: Iterable[bytes]) -> int:
    """Create a private file and return its size.  Nothing is replaced, and a failure leaves no file."""
    try:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError as error:
        raise ScoutfsError(f"{path} exists, and is never replaced: choose another name", errno.EEXIST) from error
    try:
        with open(fd, "wb") as file:
            return _write(file, data)
    except BaseException:
        os.unlink(path)
        raise


def _write(file: BinaryIO, data: Iterable[bytes]) -> int:
    return sum(map(file.write, data))
