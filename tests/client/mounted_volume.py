"""Mount of a volume in memory whose server is the test: operations, transactions, and the committed items."""

import itertools
import stat
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from scoutfs.client.volume.dirty_data import DirtyData
from scoutfs.client.volume.item_cache import ItemCache
from scoutfs.client.volume.transaction import NodeTransaction, OwnLog
from scoutfs.client.volume.windows import Windows
from scoutfs.files.batch import run_operation
from scoutfs.files.caller import ROOT
from scoutfs.files.inode import Inode
from scoutfs.files.namespace.create import create
from scoutfs.files.quota_ledger import Ledger
from scoutfs.files.store import OperationContext
from scoutfs.format.block import LARGE_BLOCK_SIZE
from scoutfs.format.logs import LogTrees
from scoutfs.metadata.btree import Root
from scoutfs.metadata.forest import Forest
from scoutfs.metadata.snapshot import Roots, Snapshot
from scoutfs.metadata.writer import BlockWriter
from scoutfs.storage import Device, Volume, read_super_block
from tests.server.servers import Cluster, new_volume

META_BLOCKS = 60_000
ROOT_INO = 1
EVERY_LOCK = SimpleNamespace(holds=lambda request: True)
NO_QUOTAS = SimpleNamespace(no_rules=False, rules=tuple, ledger=Ledger(), total=lambda name: None)


class Server:
    """Volume in memory and its server; `mounts` has the mounts by rid."""

    def __init__(self, meta_blocks: int = META_BLOCKS) -> None:
        self.images = new_volume(meta_blocks)
        self.cluster = Cluster(self.images)
        data = Device.open("data", writable=True, io=self.cluster.io)
        self.volume = Volume(self.cluster.meta, data, read_super_block(self.cluster.meta), single_device=False)
        self.next_ino = 1024

    def roots(self) -> Roots:
        """Return the committed roots."""
        raw = self.cluster.server.stable.raw
        return Roots(*(Root.of(raw[name]) for name in ("fs_root", "logs_root", "srch_root", "log_merge")))

    def items(self) -> dict[bytes, bytes]:
        """Return all committed items."""
        return dict(Snapshot(self.cluster._reader(), self.roots()).items())

    def forest(self) -> Forest:
        """Return the arguments of functions that read the volume."""
        return Forest(self.cluster._reader(), self.roots)


class Mount:
    """Mount that holds every lock.  With `renews` it installs new roots in each transaction, which is optional."""

    def __init__(self, server: Server, rid: int = 1, *, renews: bool = True) -> None:
        self.server, self.rid, self.renews = server, rid, renews
        self.reader = server.cluster._reader()
        self.cache = ItemCache(self.reader, lambda start: 0)
        self.writer = BlockWriter(self.reader, itertools.count(rid << 40).__next__)
        self.own_log = OwnLog()
        self.now = 1_700_000_000_000_000_000
        self.data = DirtyData(server.volume.data)
        self.transaction: NodeTransaction
        self.open()

    def open(self) -> None:
        """Open a transaction."""
        cluster = self.server.cluster
        cluster.open(self.rid)
        cluster.commit()
        opened = LogTrees.build(cluster.log_trees(self.rid))
        self.transaction = NodeTransaction(
            self.server.volume, self.data, self.writer, opened, self.own_log, lambda inode: True, Windows()
        )
        self.cache.transaction_seq = self.transaction.seq
        if self.renews or self.cache.roots is None:
            self.cache.install(self.server.roots(), 0, self.cache.barrier)

    def run(self, operation: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Run an operation."""
        self.now += 1_000_007
        transaction = self.transaction
        context = OperationContext(self.cache, EVERY_LOCK, transaction, transaction.space, NO_QUOTAS, 2)
        return run_operation(context, self.now, operation, *arguments, **keywords)

    def make(self, name: bytes, mode: int = stat.S_IFREG | 0o644, at: int = ROOT_INO) -> Inode:
        """Create a file."""
        self.server.next_ino += 1
        return self.run(create, at, name, self.server.next_ino - 1, mode, ROOT).frozen()

    def commit(self) -> None:
        """Commit, and open the next transaction."""
        self.recorded(self.finish())
        self.open()

    def finish(self) -> bytes:
        """Write the changes of the transaction; return the payload for the server."""
        self.transaction.prepare(self.cache)
        self.transaction.write()
        return self.transaction.written()

    def recorded(self, payload: bytes) -> None:
        """Record the log tree of the mount on the server."""
        parsed = LogTrees.parse(payload)
        assert parsed.get_trans_seq == self.transaction.seq
        parsed.commit_trans_seq = parsed.get_trans_seq
        cluster = self.server.cluster
        cluster.server.next_ino = self.server.next_ino
        cluster._store(parsed)
        cluster.commit()
        assert len(payload) < LARGE_BLOCK_SIZE
        self.cache.committed(self.transaction.log, self.transaction.revived)
