"""Replay of the calls of ioctl(2) that were recorded on the kernel module, on a volume with the same files.

The files get the same inode numbers.  Seqs, times and free blocks differ, and so does what spec 06 §6.2 lists.
"""

import contextlib
import errno
import json
import os
import struct
from pathlib import Path
from typing import Any

import pytest

from tests.mounted import ioctl_calls as calls
from tests.mounted.cluster import Cluster, wait_until
from tests.mounted.ioctl_calls import INPUT_AT, OUTPUT_AT, address, as_user, ioctl, opened, started, write_pages
from tests.mounted.test_writing import assert_undamaged

VECTORS = Path(__file__).parent.parent / "data/kernel/ioctl"
DIGITS = b"0123456789" * 2000

OTHERWISE = {"walk: room for 0": 0, "scoutfs df": 2, "nobody: alloc": 2}
"""Results that differ on purpose: the module overruns an empty buffer, and lists every allocator."""
VARYING = {5: [(0, 16), (40, 52)], 10: [(0, 40)], 18: [(16, 32), (56, 80)]}
"""Bytes of the arguments that belong to one volume."""
FIRST_FILE = 11264
"""Inode number of the first recorded file."""


def skip_inode_numbers(directory: Path, wanted: int) -> None:
    """Make files without names until the next one gets the number `wanted`."""
    ino = 0
    while ino < wanted - 1:
        with opened(directory, os.O_TMPFILE | os.O_WRONLY) as fd:
            ino = os.fstat(fd).st_ino


def recorded(name: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (VECTORS / f"{name}.jsonl").read_text().splitlines()]


class Replay:
    """Player of calls in the directory `top`."""

    def __init__(self, top: Path) -> None:
        self.top, self.count, self._last_seq = top, 0, 0
        self.paths: dict[int, Path] = {}

    def make(self, files: dict[str, bytes | None]) -> None:
        for name, data in files.items():
            path = self.top / name
            path.mkdir() if data is None else write_pages(path, data)
            self.paths[path.stat().st_ino] = path

    def play(self, vector: dict[str, Any]) -> None:
        number, case = int(vector["request"], 16), vector["case"]
        nr, argument = number & 0xFF, bytearray.fromhex(vector["argument_in"])
        output = bytearray(b"\xee" * 8192)
        given = bytearray.fromhex(vector.get("buffer_in", "")) + b"\0" if nr == 9 else bytearray(DIGITS)
        for at, buffer in ((OUTPUT_AT.get(nr), output), (INPUT_AT.get(nr), given)):
            if at is not None and (pointer := struct.unpack_from("<Q", argument, at)[0]) > 8:
                struct.pack_into("<Q", argument, at, address(buffer) + pointer % 8)
        if nr == 1 and argument[0] == 2:
            struct.pack_into("<Q", argument, 0, self._last_seq)
        with contextlib.ExitStack() as stack:
            if vector.get("from_ino"):
                source = self.paths.get(vector["from_ino"], Path("/dev/null"))
                flags = os.O_PATH if "O_PATH" in case else os.O_RDONLY
                struct.pack_into("<Q", argument, 0, stack.enter_context(opened(source, flags)))
            # otherwise opening an offline file with O_APPEND waits
            flags = int(vector["on"]["flags"], 8) & 0o77777 | os.O_NONBLOCK
            fd = stack.enter_context(opened(self.paths[vector["on"]["ino"]], flags))
            before = bytes(argument)
            uid = vector.get("uid")
            result = as_user(uid, ioctl, fd, number, argument) if uid else ioctl(fd, number, argument)
        wanted = -getattr(errno, vector["errno"]) if vector["result"] < 0 else vector["result"]
        assert result == (OTHERWISE.get(case, wanted) if nr in (1, 12) else wanted), case
        self._compare_argument(vector, before, argument)
        self._compare_buffer(vector, result, output[before[24] % 8 if nr == 17 else 0 :])
        self.count += 1

    def _compare_argument(self, vector: dict[str, Any], before: bytes, after: bytearray) -> None:
        old, new = (list(map("".join, zip(*[iter(vector[key])] * 2))) for key in ("argument_in", "argument_out"))
        nr, is_set = int(vector["request"], 16) & 0xFF, "restored" in vector["case"]
        varying = {at for start, end in VARYING.get(nr, [])[: 1 if is_set else None] for at in range(start, end)}
        for at, (was, byte) in enumerate(zip(old, new)):
            # a recorded byte of a time may happen to be unchanged, but not a whole word of 0xee
            is_kept = new[at & ~3 : (at & ~3) + 4] == ["ee"] * 4
            if byte != "xx" and (at not in varying or is_kept):
                assert after[at] == (before[at] if was == byte else int(byte, 16)), (vector["case"], at, after.hex())

    def _compare_buffer(self, vector: dict[str, Any], result: int, output: bytearray) -> None:
        wanted = bytes.fromhex(vector.get("buffer_out", "").replace("xx", "00"))
        if vector["name"] == "ALLOC_DETAIL" and result > 0:
            size, found = 48, list(struct.iter_unpack("<QQxB6x", output[:48]))
            assert [(blocks > 100_000, flags) for _, blocks, flags in found] == [(True, 3), (True, 2)]
        elif vector["name"] == "WALK_INODES":
            size = 24 * max(result, 0)
            found, entries = (list(struct.iter_unpack("<3Q", data[:size])) for data in (output, wanted))
            assert found == sorted(found)
            assert sorted(entry[1:] for entry in found) == [entry[1:] for entry in entries], vector["case"]
            self._last_seq = found[-1][0] if found else self._last_seq
        else:
            size = len(wanted)
            # padding is written as zeros
            assert output[:size].replace(b"\xee", b"\0") == wanted.replace(b"\xee", b"\0"), vector["case"]
        assert set(output[size:]) == {0xEE}, vector["case"]


@pytest.mark.real_kernel
@pytest.mark.usefixtures("each_type")
def test_recorded_calls(cluster: Cluster):
    # the kernel module has one pool of inode numbers for directories, and one for files
    cluster.constants |= {"scoutfs.client.volume.ino_pools.BURST": 0}
    volume = cluster.volume(1, loop=False)
    mount = cluster.mount(volume, 0, "quorum_heartbeat_timeout_ms=2000", "wait=30", "user_archive")
    replay = Replay(top := mount.directory / "vec")
    replay.make({".": None, "d": None})
    skip_inode_numbers(top, FIRST_FILE)
    cluster.run("scoutfs", "sync", str(top))
    replay.make({"d/file": DIGITS, "copy": DIGITS})
    os.link(file := top / "d/file", top / "link")
    replay.make({"from": bytes(8192), "to": b"", "restored": b""})
    for name, value in (("srch.k", b""), ("hide.totl.x.1.2.3", b"7"), ("hide.indx.y.4.5", b"")):
        os.setxattr(file, f"scoutfs.{name}", value)
    with opened(top) as fd:
        calls.LIBC.syncfs(fd)
    for vector in recorded("utility"):
        if vector["name"] == "DATA_WAITING" and vector["result"]:
            reader = started(_read_second_block, file)
            wait_until(lambda: "read(" in mount.read("requests"), "a blocked read")
        replay.play(vector)
        if vector["name"] == "DATA_WAIT_ERR":
            assert reader.exception(30).errno == errno.EIO
    assert file.read_bytes() == DIGITS

    replay.make({"edge": None})
    blocks = {"f": 3, "source": 2, "offline": 3, "target": 0, "one": 1, "two": 1, "inherited": 1, "private": 0}
    replay.make({f"edge/{name}": bytes(4096 * count) for name, count in list(blocks.items())[:1]})
    for name in ("a-longer-name", "third"):
        os.link(top / "edge/f", top / "edge" / name)
    replay.make({f"edge/{name}": bytes(4096 * count) for name, count in list(blocks.items())[1:]})
    (top / "edge/private").chmod(0o600)
    for name in ("scoutfs.hide.one", "scoutfs.hide.two", "user.seen", "scoutfs.srch.e"):
        os.setxattr(top / "edge/f", name, b"")
    os.setxattr(top / "edge/source", "scoutfs.srch.e", b"")
    with opened(top) as fd:
        calls.LIBC.syncfs(fd)
        for vector in recorded("edges"):
            replay.play(vector)
        assert replay.count == 188

        found, total = calls.words(calls.STATFS_MORE), bytearray(40)
        assert ioctl(fd, calls.STATFS_MORE, found) == 0
        fsid, rid, _, meta_blocks, data_blocks = struct.unpack_from("<5Q", found)
        assert (f"{fsid:016x}", f"{rid:016x}") == (mount.read("fsid").strip(), mount.rid)
        assert 0.99 < (meta_blocks * 65536 + data_blocks * 4096) / (160 << 30) <= 1
        calls.LIBC.syncfs(fd)
        assert calls.call(fd, 0x4028E80F, 9, 9, 9, address(total), 40) == 1
        assert struct.unpack("<3Q2q", total) == (9, 9, 9, -5, 1)
        # fsck compares the totals with the attributes
        assert calls.call(fd, calls.INJECT, 9, 9, 9, 5, calls.ONES) == 0
    assert mount.read("errors") == ""
    mount.umount()
    assert_undamaged(volume)


def _read_second_block(path: Path) -> bytes:
    with opened(path) as fd:
        return os.pread(fd, 4096, 4096)
