"""`scoutfs trim`: discard the free blocks of an unmounted volume."""

import argparse
import errno
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import LARGE_BLOCK_SIZE, META_START_BLKNO, QUORUM_BLKNO, QUORUM_MAX_SLOTS, SMALL_BLOCK_SIZE
from scoutfs.format.extent import Extent, free_extent
from scoutfs.format.keys import Key, Zone
from scoutfs.format.superblock import SuperBlock
from scoutfs.fsck.check import Evidence, Progress, check_volume
from scoutfs.host.amounts import parse_size
from scoutfs.host.sizes import size_text
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.btree import Btree, Root
from scoutfs.repair.transaction import count_write
from scoutfs.storage import Device, DeviceError, SystemIO
from scoutfs.storage.backup import Backup
from scoutfs.storage.identity import Identity
from scoutfs.storage.volume import SUPER_OFFSET, read_super_block
from scoutfs.tools.fsck.devices import open_devices
from scoutfs.tools.fsck.output import progress_on_bar
from scoutfs.tools.json_output import json_line, json_name
from scoutfs.tools.offline.super_blocks import check_unused, is_dead_here
from scoutfs.tools.parser import CommandParser
from scoutfs.tools.progress import progress_bar
from scoutfs.tools.wrong_paths import refuse_directory

_DESCRIPTION = """\
Discard the free blocks of a volume that is not mounted on any host, so that image files and thin devices shrink.  The
volume is checked first, as by fsck.scoutfs; nothing is discarded if it is damaged, or was not unmounted cleanly.
Afterwards a repair can no longer be undone.  Sizes are bytes, or have a suffix K, M, G, T or P."""

_EPILOG = """\
exit status: 0 on success, 1 if the volume is refused or no device supports discards, 64 for a usage error

examples:
  scoutfs trim volume.img
  scoutfs trim --dry-run /dev/lun
  scoutfs trim --minimum 1M /dev/lun"""

_STEP = 1 << 30
"""Maximum size in bytes of one discard request.  It is scaled up for devices larger than `_STEPS` times this size."""
_STEPS = 1024
_STATE_BYTES = (QUORUM_BLKNO + QUORUM_MAX_SLOTS) * SMALL_BLOCK_SIZE - SUPER_OFFSET
"""Combined size in bytes of the superblock and the quorum blocks that follow it."""


@dataclass
class _Part:
    """The metadata or the data side of a volume: its free extents, and counts of what has been discarded so far."""

    role: str
    device: Device
    block_size: int
    extents: Iterable[Extent]
    bytes: int = 0
    ranges: int = 0
    is_supported: bool = True


class _Unmounted:
    """A guard that detects whether any node has written to the metadata device since the guard was created.

    Claiming a device only keeps out nodes on this host.  A node on another host can be detected because it writes its
    quorum block before anything else.
    """

    def __init__(self, found: Identity) -> None:
        self._meta = found.meta
        self._data = found.data
        self._state = found.meta.read(SUPER_OFFSET, _STATE_BYTES)
        self._is_marked = False

    def before_discard(self) -> None:
        """Raise ScoutfsError (EBUSY) if a node has mounted the volume in the meantime.

        The first call also increments the write counter in both superblocks.  This disables `scoutfs undo`, which would
        otherwise return to a state that refers to discarded blocks.
        """
        if self._meta.read(SUPER_OFFSET, _STATE_BYTES) != self._state:
            text = "another host has begun to use the volume: no further blocks were discarded"
            raise ScoutfsError(f"{self._meta.path}: {text}", errno.EBUSY)
        if not self._is_marked:
            assert self._data is not None
            count_write(self._data, read_super_block(self._data))
            block = count_write(self._meta, read_super_block(self._meta)).build()
            self._state = block + self._state[SMALL_BLOCK_SIZE:]
            self._is_marked = True


def main(argv: Sequence[str] | None = None, *, io: SystemIO | None = None) -> int:
    """Run the command and return its exit status; raises ScoutfsError."""
    args = _parser().parse(argv)
    paths = [args.device] if args.other is None else [args.device, args.other]
    try:
        refuse_directory(args.device)
    except ScoutfsError as error:
        raise ScoutfsError(f"{error}; to trim a mounted volume, run fstrim {args.device}", error.errno) from error
    with open_devices(paths, io, writable=not args.dry_run) as found:
        unmounted = _Unmounted(found)
        with _progress(args, f"checking {found.meta.path}") as progress:
            parts = _free_space(found, progress)
        for part in parts:
            with _progress(args, f"trimming the {part.role} of {part.device.path}") as progress:
                _trim(part, args, unmounted, progress)
    _report(parts, args)
    return 0 if any(part.is_supported for part in parts) else 1


def _parser() -> CommandParser:
    parser = CommandParser("scoutfs trim", description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_argument("device", metavar="DEVICE", help="device or image file of the volume")
    parser.add_argument("other", metavar="DEVICE", nargs="?", help="second device, if the volume has two")
    parser.add_argument("-n", "--dry-run", action="store_true", help="check and count, but discard nothing")
    sizes: dict[str, Any] = {"metavar": "SIZE", "type": parse_size}
    parser.add_argument("-o", "--offset", default=0, help="begin at this byte of each device", **sizes)
    parser.add_argument("-l", "--length", default=2**64, help="end this many bytes after the offset", **sizes)
    parser.add_argument("-m", "--minimum", default=0, help="skip free ranges smaller than SIZE", **sizes)
    output = parser.add_mutually_exclusive_group()
    output.add_argument("-v", "--verbose", action="store_true", help="print each range too")
    output.add_argument("-q", "--quiet", action="store_true", help="print only errors and warnings")
    output.add_argument("--json", action="store_true", help="print one JSON object")
    return parser


@contextmanager
def _progress(args: argparse.Namespace, title: str) -> Iterator[Callable[[Progress], None]]:
    with progress_bar(is_shown=sys.stderr.isatty() and not (args.quiet or args.verbose)) as show:
        yield progress_on_bar(show, title)


def _free_space(found: Identity, progress: Callable[[Progress], None]) -> list[_Part]:
    """Run fsck's check and return the free extents of both devices.  Raises ScoutfsError if damaged or in use."""
    meta = found.meta
    data = found.data
    if data is None:
        raise ScoutfsError(f"{meta.path}: this is a metadata device: give its data device as well", errno.EINVAL)
    if found.meta_super is not None:
        check_unused(meta, found.meta_super, "discard its free blocks", is_dead_here)
    found.check_generations()
    outcome = check_volume(meta, data, progress=progress)
    if outcome.report.errors or outcome.super_block is None or outcome.evidence is None:
        damage = f"the volume is damaged ({outcome.report.findings()[0].text})"
        text = (
            f"{damage}: nothing was discarded, because a repair may need free blocks: run 'fsck.scoutfs DEVICES' first"
        )
        raise ScoutfsError(f"{meta.path}: {text}", errno.EIO)
    if found.meta_super is None or outcome.super_block.build() != found.meta_super.build():
        raise ScoutfsError(f"{meta.path}: the volume has changed during the check: it is in use", errno.EBUSY)
    if backup := Backup.find(meta, found.fsid):
        for blkno in backup.blocks:
            outcome.evidence.used.add(blkno)
    return [
        _Part("metadata", meta, LARGE_BLOCK_SIZE, _free_metadata(outcome.evidence)),
        _Part("data", data, SMALL_BLOCK_SIZE, _free_data(meta, outcome.super_block)),
    ]


def _free_metadata(evidence: Evidence) -> Iterator[Extent]:
    for run in evidence.free.runs(META_START_BLKNO):
        yield from evidence.used.gaps(run.start, run.last + 1)


def _free_data(meta: Device, super_block: SuperBlock) -> Iterator[Extent]:
    """Yield the data device's free extents in ascending order.  With no node mounted, they are all in one tree."""
    tree = Btree(BlockReader(meta, super_block.fsid), Root.of(super_block.raw.data_alloc.root))
    for item in tree.items(*(Key(Zone.FREE_EXTENT_BLKNO, block).sort_bytes for block in (0, Key.ONES.first))):
        yield free_extent(Key.from_sort_bytes(item.key))


def _trim(part: _Part, args: argparse.Namespace, unmounted: _Unmounted, progress: Callable[[Progress], None]) -> None:
    """Discard the free blocks that the options select, and count them."""
    device = part.device
    for start, end in _ranges(part, args):
        if not args.dry_run:
            try:
                _discard(device, start, end, unmounted, progress)
            except DeviceError as error:
                if error.errno != errno.EOPNOTSUPP:
                    raise
                part.is_supported = False
                return
        part.bytes += end - start
        part.ranges += 1
        if args.verbose:
            print(f"{device.path}: {part.role}: {end - start} bytes at {device.start + start}")
    if not args.dry_run:
        device.flush()


def _discard(device: Device, start: int, end: int, unmounted: _Unmounted, progress: Callable[[Progress], None]) -> None:
    """Discard a range of bytes in steps, so that a new mount is noticed in between.  Raises DeviceError."""
    size = device.size
    step = _STEP * -(-size // (_STEP * _STEPS))
    for offset in range(start, end, step):
        unmounted.before_discard()
        device.discard(offset, min(step, end - offset))
        progress(Progress(1, offset, size))


def _ranges(part: _Part, args: argparse.Namespace) -> Iterator[tuple[int, int]]:
    """Yield (start, end) in bytes of `part.device` for each free range that the options select, in whole blocks."""
    offset = args.offset - part.device.start
    first = -(-offset // part.block_size)  # rounded up
    stop = (offset + args.length) // part.block_size
    for extent in part.extents:
        start = max(extent.start, first) * part.block_size
        end = min(extent.last + 1, stop) * part.block_size
        if end - start >= max(args.minimum, 1):
            yield start, end


def _report(parts: list[_Part], args: argparse.Namespace) -> None:
    for part in parts:
        if not part.is_supported:
            text = f"the discard operation is not supported: the {part.role} was not trimmed"
            print(f"scoutfs: trim: {part.device.path}: {text}", file=sys.stderr)
        elif not (args.json or args.quiet):
            done = "would be trimmed" if args.dry_run else "trimmed"
            ranges = f"{part.ranges} range{'' if part.ranges == 1 else 's'}"
            print(f"{part.device.path}: {size_text(part.bytes)} ({part.bytes} bytes) of {part.role} {done} in {ranges}")
    if args.json:
        described = {
            part.role: json_name("path", part.device.path)
            | {"supported": part.is_supported, "bytes": part.bytes, "ranges": part.ranges}
            for part in parts
        }
        print(json_line({"dry_run": args.dry_run, **described}), end="")
