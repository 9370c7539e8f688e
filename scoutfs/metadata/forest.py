"""Reading of a volume while other nodes write to it.  Stale reads are retried with newer roots (spec 04 §2.1, §7)."""

from collections.abc import Callable, Iterator

from scoutfs.metadata.blocks import BlockReader, DamagedBlock, StaleBlockError
from scoutfs.metadata.btree import FIRST_KEY, LAST_KEY, Root, after, before
from scoutfs.metadata.damaged import Damage, DamagedSnapshot
from scoutfs.metadata.snapshot import Batch, Batches, Roots, Snapshot
from scoutfs.storage.device import DeviceError
from scoutfs.storage.volume import Volume


def super_roots(volume: Volume) -> Roots:
    """Read the current roots from the superblock.  Does blocking I/O; raises VolumeError or DeviceError."""
    raw = volume.read_super().raw
    return Roots(*(Root.of(root) for root in (raw.fs_root, raw.logs_root, raw.srch_root, raw.log_merge)))


class Forest(Batches):
    """A volume's items as of the last `refresh`, or as of a newer commit if that snapshot's blocks were reused.

    Methods may block.  They raise DeviceError, errors from `get_roots`, and DamagedBlock if a block is invalid or does
    not match its reference under the current roots.  Not thread-safe.

    get_roots: fetches the current roots from the superblock (`super_roots`) or from the server
    damage: if given, damaged blocks are recorded here and skipped (see `DamagedSnapshot`) instead of raising errors
    """

    def __init__(self, blocks: BlockReader, get_roots: Callable[[], Roots], damage: Damage | None = None) -> None:
        self.blocks = blocks
        self.damage = damage
        self._has_damage = damage is not None and bool(damage.logs_lost)
        self._get_roots = get_roots
        self._snapshot: Snapshot | None = None

    @property
    def snapshot(self) -> Snapshot:
        """Current snapshot; its methods may raise StaleBlockError."""
        if self._snapshot is None:
            self._snapshot = self._new_snapshot(self._get_roots())
        return self._snapshot

    def refresh(self) -> None:
        """Fetch the current roots.  This is necessary after every grant of a cluster lock."""
        roots = self._get_roots()
        if self._snapshot is None or self._snapshot.roots != roots:
            self._snapshot = self._new_snapshot(roots)

    def run[T](self, operation: Callable[[Snapshot], T]) -> T:
        """Call `operation` with the current snapshot, and return its result.

        If it hits a stale block, it is called again with a newer snapshot, so it must not have side effects.
        """
        failed = None
        while True:
            snapshot = self.snapshot
            try:
                return operation(snapshot)
            except StaleBlockError as error:
                failed = self._renewed(snapshot.roots, failed, error)
            except DamagedBlock, DeviceError:
                if not self._skips_damage():
                    raise

    def lookup(self, key: bytes) -> bytes | None:
        """Return the value of the item with `key`, or None if it does not exist."""
        return self.run(lambda snapshot: snapshot.lookup(key))

    def next(self, key: bytes, last: bytes = LAST_KEY) -> tuple[bytes, bytes] | None:
        """Return (key, value) of the first item from `key` to `last` inclusive, or None if there is none."""
        return self.run(lambda snapshot: snapshot.next(key, last))

    def previous(self, key: bytes, first: bytes = FIRST_KEY) -> tuple[bytes, bytes] | None:
        """Return (key, value) of the last item from `first` to `key` inclusive, or None if there is none."""
        return self.run(lambda snapshot: snapshot.previous(key, first))

    def batches(self, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> Iterator[Batch]:
        """Yield the items from `first` to `last` in ascending, non-empty batches.

        Each batch is consistent, but later batches may come from a newer snapshot.
        """
        failed = None
        while first <= last:
            snapshot = self.snapshot
            try:
                for batch in snapshot.batches(first, last):
                    yield batch
                    failed = None
                    if batch.keys[-1] == LAST_KEY:
                        return
                    first = after(batch.keys[-1])
                return
            except StaleBlockError as error:
                failed = self._renewed(snapshot.roots, failed, error)
            except DamagedBlock, DeviceError:
                if not self._skips_damage():
                    raise

    def batches_reversed(self, first: bytes = FIRST_KEY, last: bytes = LAST_KEY) -> Iterator[Batch]:
        """Yield the items from `first` to `last` in batches, last batch first.  Each batch is in ascending order."""
        failed = None
        while first <= last:
            snapshot = self.snapshot
            try:
                for batch in snapshot.batches_reversed(first, last):
                    yield batch
                    failed = None
                    if batch.keys[0] == FIRST_KEY:
                        return
                    last = before(batch.keys[0])
                return
            except StaleBlockError as error:
                failed = self._renewed(snapshot.roots, failed, error)
            except DamagedBlock, DeviceError:
                if not self._skips_damage():
                    raise

    def _new_snapshot(self, roots: Roots) -> Snapshot:
        if self.damage is None or not self._has_damage:
            return Snapshot(self.blocks, roots)
        return DamagedSnapshot(self.blocks, roots, self.damage, self._get_roots)

    def _skips_damage(self) -> bool:
        """Switch to snapshots that skip damaged blocks; return False if that is not enabled or was already done."""
        if self.damage is None or self._has_damage:
            return False
        self._has_damage = True
        self._snapshot = None
        return True

    def _renewed(self, roots: Roots, failed: Roots | None, error: StaleBlockError) -> Roots:
        """Drop the snapshot after a stale read, and return `roots` for the caller to remember as `failed`.

        Raises DamagedBlock if the previous attempt failed with the same roots, unless damaged blocks can be skipped.
        """
        if roots == failed and not self._skips_damage():
            raise DamagedBlock(str(error)) from error
        self._snapshot = None
        return roots
