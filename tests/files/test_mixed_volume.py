"""Volume that two mounts of the kernel module and one of ours have written together, each also changing shared files.

The manifest was equal through a kernel mount and ours.
"""

import hashlib
import json
from collections.abc import Callable
from typing import Any

import pytest

from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import Inode
from tests import kernel_images
from tests.files.manifests import walk

LARGE_FILE = 256 << 20


def described(files: Filesystem, inode: Inode, expected: dict[str, Any]) -> dict[str, Any]:
    """Return the data of `inode` under the field names of `expected`."""
    found = {name: getattr(inode, name) for name in ("ino", "nlink", "uid", "gid", "rdev", "blocks", "mtime", "ctime")}
    found["mode"] = oct(inode.mode)
    hidden = {xattr.name for xattr in files.xattr_names(inode.ino) if xattr.hidden}
    found["x"] = {name.decode(): value.hex() for name, value in files.xattrs(inode.ino) if name not in hidden}
    if "size" in expected:
        found["size"] = inode.size
    if inode.is_symlink:
        found["target"] = files.readlink(inode.ino).decode()
    if inode.is_regular and inode.size <= LARGE_FILE:
        found["sha"] = hashlib.sha256(files.read(inode.ino, 0, inode.size)).hexdigest()
    return found


@pytest.mark.long
def test_every_file_matches_what_all_nodes_saw(opened: Callable[[str], Filesystem]):
    files = opened(kernel_images.MIXED)
    expected = dict(
        map(json.loads, kernel_images.recording(kernel_images.MIXED, "manifest.jsonl").decode().splitlines())
    )
    paths = {path.removeprefix(b"./").decode(): inode for path, inode in walk(files)}
    del paths["."]
    assert paths.keys() == expected.keys()
    for path, fields in expected.items():
        found = described(files, paths[path], fields)
        assert found == {name: fields[name] for name in found}, path
