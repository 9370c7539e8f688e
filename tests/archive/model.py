"""An archived volume in memory with its users, its administrator and its faults, and a model that judges the archiver.

The model knows what each file must read as, and the true time.  It decides whether a copy is intact by looking for the
bytes on the target.  It reads records and catalogs by the specification, and uses none of the archiver's rules.
"""

import errno
import gzip
import json
import stat
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from random import Random
from typing import Any, NamedTuple

from scoutfs.api import BlockedCall, ScoutfsError
from scoutfs.archive import administration
from scoutfs.archive.catalog.catalog import CatalogKeeper
from scoutfs.archive.files.contents import PackReader
from scoutfs.archive.files.decisions import CopyPurpose, IdleFileTracker
from scoutfs.archive.files.lock_files import ROOT_INO
from scoutfs.archive.files.marks import WorkQueue
from scoutfs.archive.files.scanner import FileMarker, Scanner
from scoutfs.archive.jobs import collector, copier, recall, releaser, space
from scoutfs.archive.jobs.pipeline import ReleasePipeline, copy_and_release
from scoutfs.archive.jobs.reconcile import reconcile
from scoutfs.archive.restore import conflicts, restore
from scoutfs.archive.targets.targets import ColdObject
from tests.archive.memory_host import Killed, MemoryHost
from tests.archive.memory_target import MemoryStore, flipped
from tests.archive.memory_volume import BLOCK, CAPACITY, MemoryInode, MemoryVolume

DAY = 86400
KEEP_DELETED, COPY_AFTER = 30 * DAY, 600
"""Seconds of the default policy."""
RECORD = b"scoutfs.hide.archive.1"
LABEL = b"scoutfs.hide.archive.id"
REPAIRED = b"scoutfs.hide.archive.repaired"
SHAPES = "small", "blocks", "sparse"


@dataclass(eq=False)
class Version:
    """Contents that a file has had.

    mtime: unique to each write, so it tells which contents a restored file claims to have
    pack, span: object with the copy that was recorded last, as long as that is intact, and its place there
    needed_until: true time until which the copy must be kept
    """

    data: bytes
    mtime: int
    pack: str | None = None
    needed_until: float = float("inf")
    span: slice | None = None

    def is_in(self, pack: bytes, span: slice) -> bool:
        blocks = (self.data[at : at + BLOCK] for at in range(0, len(self.data), BLOCK))
        return bool(pack) and b"".join(filter(any, blocks)) in pack[span]


def place_of(volume: MemoryVolume, ino: int) -> tuple[str | None, slice]:
    """Return the object that the record of a file names, and the place of its data there."""
    words = volume.nodes[ino].xattrs.get(RECORD, b"").decode().split()
    return (f"packs/{words[1]}.tar", slice(int(words[3]), int(words[3]) + int(words[4]))) if words else (None, slice(0))


def repack(volume: MemoryVolume, inos: Iterable[int]) -> None:
    """Move the copies of files to a new pack."""
    list(copier.copy(volume, inos, purpose=CopyPurpose.REPACK))


@dataclass(eq=False)
class ModelFile:
    """Regular file.

    damaged: what it reads as after damage of the disk, while its `version` has a copy
    is_unlisted: it was undeleted after the last update of the catalog, which so still has it as deleted
    is_suspect: the disk or a repair has damaged it, so it may be in conflict with its copy
    earlier: its inode before the last write, to which a repair can go back
    """

    version: Version
    damaged: bytes | None = None
    is_unlisted: bool = False
    is_suspect: bool = False
    earlier: MemoryInode | None = None


class Interruption(NamedTuple):
    """Event at a step of a job: `kill`, `power`, `throttle`, or a function that runs meanwhile."""

    step: int
    event: str | Callable[[], object]


def release_files(volume: MemoryVolume, *, is_urgent: bool = False) -> bool:
    """Enforce the watermarks, or free a block for a waiting program, one batch at a time; return True if it tried."""
    releases = space.ReleaseChooser(volume, ReleasePipeline(volume, lambda work: work()))
    if is_urgent:
        return releases.make_room(BLOCK, ()) or releases.release_open(BLOCK, ())
    return releases.enforce_watermarks()


class ArchiveModel:
    """Volume with a new archive.  Each method checks its own result, and `check` the invariants."""

    def __init__(self, host: MemoryHost, *settings: str) -> None:
        self.host, self.clock, self.volume = host, host.clock, MemoryVolume(host)
        self.files: dict[int, ModelFile] = {}
        self.versions: list[Version] = []
        self._serials = count(1)
        self._access: dict[int, set[tuple[int, int]]] = defaultdict(lambda: {(stat.S_IFREG | 0o600, 0)})
        """By the mtime of contents, the modes and owners that they may be restored with.  Root may have any."""
        self._keeper: CatalogKeeper | None = None
        self._recent: dict[str, set[int]] = defaultdict(set)
        """For each path, the mtimes that it has had since the catalog was last known to be up to date."""
        self._deleted: dict[str, Version] = {}
        """Versions that undelete must return."""
        self._cataloged: dict[str, Version] = {}
        self._unclaimed: list[Version] = []
        """Versions whose files were lost in a repair or a restore, not deleted by a user."""
        self._is_catalog_damaged = False
        """An object that a restore needs may be damaged."""
        self._is_history_damaged = False
        """Any object of the catalog may be damaged."""
        self._are_packs_damaged = False
        self._truncated_packs: set[str] = set()
        """Undelete refuses the copies in these, even those that have lost only their checksum list."""
        administration.init(self.volume, "s3://first", settings)
        self.catalog()

    @property
    def store(self) -> MemoryStore:
        return self.host.store(self.volume.policy.target)

    def ino(self, path: str) -> int:
        return self.volume.paths()[path]

    def state(self, ino: int) -> str:
        """Return the state that `scoutfs archive ls` shows."""
        return FileMarker(self.volume).state(self.volume.describe(ino)).name.lower()

    def recorded_pack(self, ino: int) -> str | None:
        return place_of(self.volume, ino)[0]

    # -- users -------------------------------------------------------------------------------------------------------

    def write(self, path: str, shape: str = "small", *, data: bytes = b"") -> int:
        """Create a file or overwrite it, and return its inode number."""
        volume, random = self.volume, Random(serial := next(self._serials))
        if not (ino := volume.paths().get(path)):
            volume.link(ino := volume.create(stat.S_IFREG | 0o644), *self._place(path))
        shapes = {
            "small": random.randbytes(100),
            "blocks": random.randbytes(BLOCK + 100),
            "sparse": random.randbytes(BLOCK) + bytes(BLOCK) + random.randbytes(100),
        }
        data = data or shapes[shape]
        earlier = volume.nodes[ino]
        is_suspect = self.state(ino) == "conflict" or self._awaits_reconcile()
        volume.write(ino, data)
        volume.set_inode(ino, mtime=volume.inode(ino).mtime + serial)
        self._give_up(ino)
        version = self._new_version(data, volume.inode(ino).mtime)
        self.files[ino] = ModelFile(version, is_suspect=is_suspect, earlier=earlier)
        self._note_access(ino)
        self._after_user()
        return ino

    def give_away(self, path: str) -> None:
        """Give a file an owner that no file has had, and another mode."""
        serial = next(self._serials)
        self.volume.set_inode(ino := self.ino(path), uid=serial, mode=stat.S_IFREG | (0o640, 0o4755)[serial % 2])
        self._note_access(ino)
        self._after_user()

    def add_copied(self, path: str, shape: str = "small") -> int:
        """Write a file, and have it copied."""
        self.copy([ino := self.write(path, shape)])
        return ino

    def add_released(self, path: str, shape: str = "small") -> int:
        """Write a file, and have it released."""
        self.release([ino := self.write(path, shape)])
        return ino

    def add_twin(self, old: str, new: str) -> None:
        """Release a file that has another owner than `old`, but its contents and its birth time."""
        if new not in self.volume.paths():
            ino = self.write(new, data=self.files[self.ino(old)].version.data)
            self.volume.set_inode(ino, crtime=self.volume.inode(self.ino(old)).crtime)
            self.give_away(new)
            self.release([ino])

    def link(self, old: str, new: str) -> None:
        if (ino := self.ino(old)) != self.volume.paths().get(new):
            if new in self.volume.paths():
                self.delete(new)
            self.volume.link(ino, *self._place(new))
            self._after_user()

    def rename(self, old: str, new: str) -> None:
        if self.ino(old) != self.volume.paths().get(new):
            self.link(old, new)
            self.delete(old)

    def delete(self, path: str) -> None:
        ino = self.ino(path)
        version = self.files[ino].version
        self.volume.unlink(*self._place(path))
        if ino not in self.volume.nodes:
            if self._cataloged.get(path) is version and self._recent[path] == {version.mtime}:
                self._deleted[path] = version
            self._give_up(ino)
        self._cataloged.pop(path, None)
        self._after_user()

    def let_pass(self, seconds: float) -> None:
        self.volume.commit()
        self.clock.true_time += seconds

    # -- the archiver ------------------------------------------------------------------------------------------------

    def run(
        self, job: Callable[[], object], interruption: Interruption | None = None, *, may_fail: bool = False
    ) -> bool:
        """Run a job; return True if it has ended, and nothing has disturbed it."""
        steps, event = count(), interruption and interruption.event
        is_hit = False

        def on_step(description: str) -> None:
            nonlocal is_hit
            if next(steps) == interruption.step:
                is_hit = True
                if event == "throttle":
                    self.store.throttled = ("packs/",) if interruption.step % 3 else ("packs/", "catalog/")
                elif callable(event):
                    with self.host.stepping(None), suppress(Killed):
                        self._observe()
                        event()
            if is_hit and event in ("kill", "power"):
                raise Killed(description)

        try:
            with self.host.stepping(on_step) if interruption else nullcontext():
                job()
        except Killed:
            if not is_hit:
                raise
            self._keeper = None
        except ScoutfsError as error:
            is_early = error.errno == errno.EAGAIN and not self.volume.note("head")["base"]
            if not (is_hit or is_early or may_fail):
                raise
            return False
        finally:
            self.store.throttled = ()
            if is_hit and event == "power":
                self.volume.lose_power()
                self.clock.reboot()
            self.volume.commit()
            self._observe()
        return not is_hit

    def command(self, work: Callable[[], Iterable[object]], interruption: Interruption | None = None) -> bool:
        """Run work on files as `scoutfs archive` does; return what `run` does."""

        def job() -> None:
            reconcile(self.volume)
            list(work())

        return self.run(job, interruption)

    def copy(self, inos: list[int], interruption: Interruption | None = None) -> None:
        self.command(lambda: copier.copy(self.volume, inos), interruption)

    def release(self, inos: list[int], interruption: Interruption | None = None) -> None:
        if self.command(lambda: copy_and_release(self.volume, inos), interruption):
            for ino in inos:
                inode = self.volume.inode(ino)
                if inode.offline_blocks and not self._has_copy(ino):
                    continue  # what is online may be all that is left of it
                assert self.state(ino) == "conflict" or not inode.online_blocks, f"{ino} stays online"

    def recall(self, inos: list[int], interruption: Interruption | None = None) -> None:
        self.command(lambda: recall.recall_all(self.volume, inos), interruption)

    def read_block(self, ino: int, number: int, interruption: Interruption | None = None) -> None:
        """Read one block of a file, for which the service recalls a range."""
        volume, file = self.volume, self.files[ino]
        call = BlockedCall(ino, number * BLOCK, 0, needs_space=False, is_read_only=True)
        job = partial(recall.recall_range, volume, PackReader(volume), call)
        volume.use(ino)
        if self.command(lambda: [releaser.outcome_of(ino, job)], interruption) and file.version.pack:
            expected = file.version.data if file.damaged is None else file.damaged
            assert volume.read(ino, call.offset, BLOCK) == expected[call.offset :][:BLOCK], f"inode {ino} is wrong"

    def fill(self, interruption: Interruption | None = None, *, is_urgent: bool = False) -> None:
        """Let the volume become full, so that the service releases files, with `is_urgent` for a blocked writer."""
        volume = self.volume

        def job() -> Iterator[object]:
            volume.capacity = volume.capacity - volume.data_space()[0]
            yield release_files(volume, is_urgent=is_urgent)

        self.scan()
        self.let_pass(COPY_AFTER)
        self.command(job, interruption)
        volume.capacity = CAPACITY

    def verify(self, inos: list[int], interruption: Interruption | None = None) -> None:
        if self.command(lambda: releaser.verify(self.volume, inos), interruption):
            self._check_noticed(inos)

    def catalog(self, interruption: Interruption | None = None) -> None:
        def update() -> None:
            reconcile(self.volume)
            keeper, self._keeper = self._keeper or CatalogKeeper(self.volume), None
            keeper.update()
            self._keeper = keeper

        self.let_pass(1)
        if self.run(update, interruption):
            self._note_cataloged()

    def scan(self) -> None:
        self.run(Scanner(self.volume).run)

    def serve(self, interruption: Interruption | None = None) -> None:
        """Do what the service does within an hour, after which each file must have a copy."""

        def jobs() -> None:
            volume = self.volume
            watches = {WorkQueue.NEW: IdleFileTracker(), WorkQueue.FAILED: IdleFileTracker()}
            reconcile(volume)
            CatalogKeeper(volume).update()
            for _ in range(3):
                Scanner(volume).run()
                self.let_pass(2 * COPY_AFTER)
                for queue, watch in watches.items():
                    list(copier.copy(volume, (inode.ino for inode in space.resting(volume, queue, watch))))

        if self.run(jobs, interruption):
            for ino in self.files:
                assert self.state(ino) not in ("new", "failed"), f"inode {ino} gets no copy"
            self.catalog()

    def collect(self, interruption: Interruption | None = None, *, is_scheduled: bool = False) -> None:
        """Run a round.  It must notice each missing pack, and with `scrub=100%` all other damage to live files."""
        if not self.run(lambda: collector.collect(self.volume, is_scheduled=is_scheduled), interruption):
            return
        if not is_scheduled:
            self._note_cataloged()
        self._is_catalog_damaged = False
        listed = [ino for ino, file in self.files.items() if not file.is_unlisted]
        is_scrubbed = self.volume.policy.scrub == 100
        self._check_noticed(ino for ino in listed if is_scrubbed or self._is_cut_off(ino))

    def let_days_pass(self, *intervals: float, is_scheduled: bool = False) -> None:
        """Run a round after each interval."""
        for days in intervals:
            self.let_pass(days * DAY)
            self.collect(is_scheduled=is_scheduled)
            self.check()

    # -- the administrator -------------------------------------------------------------------------------------------

    def undelete(self, path: str, interruption: Interruption | None = None) -> None:
        names, before = tuple(path.encode().split(b"/")), self.volume.paths()
        expected = self._deleted.get(path)
        job = partial(restore.undelete, self.volume, {names: names}, None, lambda *_: None)
        has_ended = self.run(job, interruption, may_fail=self._is_history_damaged)
        after = self.volume.paths()
        assert before.items() <= after.items(), "undelete has replaced a file"
        if path not in before and path in after:
            self.files[after[path]] = self._identify(self.volume, after[path])
            self.files[after[path]].is_unlisted = True
            self._claim(after[path])
        is_due = expected and expected.pack and self.clock.true_time < expected.needed_until
        if has_ended and is_due and not self._is_history_damaged and expected.pack not in self._truncated_packs:
            assert path in after, f"{path} cannot be undeleted within keep-deleted"
            assert self.files[after[path]].version.mtime == expected.mtime, f"undelete gives another version of {path}"
        self._after_user()

    def restore(self, interruption: Interruption | None = None, *, adopt: bool = False) -> None:
        """Restore a new volume; with `adopt`, it takes the place of the present one."""
        new, problems = MemoryVolume(self.host), dict[str, str]()
        job = partial(self.restore_to, new, problems)
        if interruption:
            self.run(job, interruption._replace(event="kill"), may_fail=self._is_catalog_damaged)
            if interruption.event == "power":
                new.lose_power()
        is_done = new.stored_policy and not new.note("restore")
        if not is_done and not self.run(job, may_fail=self._is_catalog_damaged):
            return
        files = {ino: self._identify(new, ino) for ino in new.paths().values()}
        self._check_restored({path: files[ino].version for path, ino in new.paths().items()}, problems)
        if adopt:
            self._adopt(new, files, has_problems=bool(problems))

    def restore_to(
        self, new: MemoryVolume, problems: dict[str, str] | None = None, *, merge: bool = False
    ) -> dict[str, str]:
        """Run a restore without judging it; return its problems by path, which are added to `problems`."""
        found = {} if problems is None else problems

        def report(names: tuple[bytes, ...], problem: str) -> None:
            if problem:
                found[b"/".join(names).decode()] = problem

        restore.restore(new, self.volume.policy.target, "", None, report, merge=merge)
        return found

    def mirror(self, url: str) -> MemoryStore:
        """Copy all objects to a new place, without their times, as `cp -r` does."""
        new = self.host.store(url)
        new.data = dict(self.store.data)
        new.times = dict.fromkeys(new.data, new.now())
        return new

    def move_target(self) -> None:
        self.mirror(url := f"s3://mirror-{next(self._serials)}")
        job = partial(administration.change, self.volume, [f"target={url}"])
        if not self.run(job, may_fail=self._are_packs_damaged or self._is_history_damaged):
            job(force=True)
        self._keeper = None

    def resolve(self, ino: int, take: str, interruption: Interruption | None = None) -> None:
        """End a conflict; after an interruption, the administrator repeats the command."""
        if self._awaits_reconcile() or self.state(ino) != "conflict":
            return
        volume = self.volume
        copied = next((it.data for it in self.versions if self._is_recorded(ino, it)), None)
        chosen = copied if take == "copy" else self._read(volume, ino)
        if interruption:
            self.command(lambda: conflicts.resolve(volume, [ino], take), interruption)
        if not self.command(lambda: conflicts.resolve(volume, [ino], take)) and self.state(ino) == "conflict":
            return
        assert (self.state(ino) == "conflict") == (chosen is None), f"inode {ino} is {self.state(ino)}"
        if chosen is not None:
            if take == "copy":  # the model knows contents by their mtime, which need not come back
                volume.set_inode(ino, mtime=self._recorded_mtime(ino))
                self._check_access(volume, ino)
            self._give_up(ino)
            self.files[ino] = ModelFile(self._new_version(chosen, volume.inode(ino).mtime), is_suspect=True)
            self._note_access(ino)
            self._observe()
            self._after_user()

    def end_hold(self) -> None:
        """Give up the files that a repair or a restore has lost."""
        if self.run(lambda: reconcile(self.volume)) and self.volume.policy.hold:
            administration.end_hold(self.volume)
            for version in self._unclaimed:
                version.needed_until = self.clock.true_time + KEEP_DELETED
            self._unclaimed.clear()

    def set_clocks(self, host: int, target: int) -> None:
        """Make the wall clocks wrong by so many seconds."""
        self.clock.host_error, self.clock.target_error = host, target

    # -- faults ------------------------------------------------------------------------------------------------------

    def rot(self, ino: int) -> None:
        """Flip a bit on the disk, in a file that can be read."""
        node = self.volume.nodes[ino]
        if node.blocks.get(0) and self._read(self.volume, ino) is not None:
            blocks = {**node.blocks, 0: flipped(node.blocks[0], next(self._serials) % 100)}
            self.volume.nodes[ino] = node._replace(blocks=blocks)
            self.volume.commit()
            self._note_damaged(ino)

    def repair(self, ino: int, loss: str) -> None:
        """Do what fsck does after the loss of a file's `inode`, `record`, `data`, all its `items`, or last `write`."""
        if self.files[ino].is_unlisted:
            self.catalog()  # without a row, nothing could bring its record back
        volume, file = self.volume, self.files[ino]
        file.is_suspect = True
        if loss == "inode":
            del volume.nodes[ino]
            self._lose(ino)
        elif loss == "record":
            volume.replace(ino, xattrs={})
        elif loss == "data" and self.state(ino) in ("copied", "offline"):
            volume.replace(ino, blocks=dict.fromkeys(volume.nodes[ino].blocks))
            file.damaged = None
        elif loss in ("data", "items"):
            volume.replace(ino, blocks={}, xattrs=volume.nodes[ino].xattrs if loss == "data" else {})
            self._note_damaged(ino)
        elif file.earlier and not file.earlier.inode.offline_blocks:
            volume.nodes[ino] = file.earlier._replace(names=volume.nodes[ino].names)
            volume.replace(ino)
            self._note_damaged(ino)
        volume.set_hidden(ROOT_INO, {REPAIRED: b"1"})
        volume.commit()
        self._excuse_double_loss()
        self._keeper = None

    def damage_pack(self, ino: int, how: str) -> None:
        """Damage the copy of a file: `lose` or `truncate` its pack, or flip a bit of its `data` or its `list`."""
        if not self._has_copy(ino):
            return
        store, name = self.store, self.recorded_pack(ino)
        words = self.volume.nodes[ino].xattrs[RECORD].split()
        offset, list_offset = int(words[3]), int(words[5])
        if how == "lose":
            store.lose(name)
        elif how == "truncate":
            store.truncate(name, offset + 50)
            self._truncated_packs.add(name)
        elif how == "data":
            store.flip(name, offset + 50)
        elif list_offset + 50 < len(store.data[name]):
            store.flip(name, list_offset + 50)
        self._note_damaged_pack(name)

    def mislay_pack(self, ino: int) -> None:
        """Repack a file, and let its old copy rot.  During one round, that is cold and the new pack is missing."""
        self.collect()
        old, span = place_of(self.volume, ino)
        self.command(lambda: [repack(self.volume, [ino])])
        store, new = self.store, self.recorded_pack(ino)
        if new == old or len(store.data.get(old, b"")) <= span.start + 50:
            return
        store.flip(old, span.start + 50)
        self._note_damaged_pack(old)
        mislaid, store.errors[old] = store.data.pop(new), ColdObject
        self.run(partial(collector.collect, self.volume))
        store.data[new] = mislaid
        del store.errors[old]
        self.collect()

    def go_back(self, *, is_replaced: bool, deleted: str | None = None) -> None:
        """Let the volume be a backup, to which the site returns months after all copies have been repacked.

        is_replaced: a restored volume has done that
        deleted: path of a file that a user deletes before the first round, and then wants back
        """
        self.collect()
        later = MemoryVolume(self.host) if is_replaced else self.volume.clone()
        if is_replaced:
            if self._is_history_damaged:
                return
            self.restore_to(later)
            administration.adopt(later, force=bool(later.note("restore")))
        inos = set(later.paths().values())
        repack(later, inos)
        for days in 0, 31, 2:
            self.let_pass(days * DAY)
            collector.collect(later)
        for version in self.versions:
            if version.pack and version.pack not in self.store.data and version.needed_until > self.clock.true_time:
                moved = (place_of(later, ino) for ino in inos if later.inode(ino).mtime == version.mtime)
                intact = (it for it in moved if version.is_in(self.store.data.get(it[0], b""), it[1]))
                version.pack, version.span = next(intact, (None, None))
        administration.adopt(self.volume, force=True)
        self._keeper = None
        self._note_cataloged()
        if deleted:
            self.delete(deleted)
            self.undelete(deleted)
        self.collect()
        self.collect()  # the first round may have found a conflict

    def forget_ids(self) -> None:
        """Make the volume and its catalog look as if version 0.4.0 had written them."""
        for ino in self.files:
            self.volume.set_hidden(ino, {LABEL: None})
        self.volume.commit()
        for name in self.store.names("catalog"):
            with suppress(OSError, EOFError, zlib.error):
                lines = list(map(json.loads, gzip.decompress(self.store.data[name]).splitlines()))
                for line in lines:
                    line.get("xattrs", {}).pop(LABEL.decode(), None)
                self.store.data[name] = gzip.compress("".join(f"{json.dumps(it)}\n" for it in lines).encode())

    def damage_catalog(self, age: int, how: str) -> None:
        """`flip` a bit of a catalog object, `truncate` it or `lose` it; the newest has the `age` 0."""
        names = self.store.names("catalog")
        name = names[-1 - age % len(names)]
        if how == "lose" and name != names[-1]:
            self.store.lose(name)
        elif how == "truncate":
            self.store.truncate(name, len(self.store.data[name]) // 2)
        elif self.store.data[name]:
            self.store.flip(name, len(self.store.data[name]) // 2)
        self._is_catalog_damaged = self._is_history_damaged = True
        self._excuse_double_loss()

    def copy_attributes(self, old: str, new: str) -> None:
        """Make a file with other contents, but with the size, the data version and the hidden attributes of `old`."""
        node = self.volume.nodes[self.ino(old)]
        if new not in self.volume.paths():
            ino = self.write(new, SHAPES[node.inode.size // BLOCK])
            self.volume.replace(ino, xattrs=node.xattrs, data_version=node.inode.data_version)
            self.volume.commit()

    def copy_volume(self) -> MemoryVolume:
        """Copy all but the offline files to a new volume, with their hidden attributes, and serve that for months."""
        other = MemoryVolume(self.host)
        for ino, node in self.volume.nodes.items():
            if not node.inode.offline_blocks:
                other.nodes[ino] = node
                other.replace(ino)
        other.commit()
        other.refresh()
        for _ in range(3):
            with suppress(ScoutfsError):
                collector.collect(other)
            self.let_pass(KEEP_DELETED + DAY)
        return other

    # -- judgement ---------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Check the invariants."""
        for version in self.versions:
            if version.pack and version.pack not in self.store.data:
                assert self.clock.true_time >= version.needed_until, f"a needed copy was deleted: {version.pack}"
                version.pack = None
        assert set(self.volume.paths().values()) == self.files.keys()
        if self._awaits_reconcile():
            return
        for ino, file in self.files.items():
            found = self._read(self.volume, ino)
            if found is None:
                assert not file.version.pack, f"inode {ino} cannot be read, although its copy is intact"
            else:
                assert found == (file.version.data if file.damaged is None else file.damaged), f"inode {ino} is wrong"
            assert file.is_suspect or self.state(ino) != "conflict", f"inode {ino} is in conflict without a cause"
            if file.version.pack:
                assert self.state(ino) != "lost", f"inode {ino} counts as lost, although its copy is intact"
                assert self.recorded_pack(ino), f"inode {ino} has lost the record of an intact copy"

    def check_liveness(self) -> None:
        """End all faults.  Then each online file must get a copy, and all garbage must go."""
        self.set_clocks(0, 0)
        self.serve()
        self.restore()
        self.let_days_pass(0, 2, 2, 31, 2)
        self.end_hold()
        self.let_days_pass(0, 400, 2)
        needed = {self.recorded_pack(ino) for ino in self.files}
        assert set(self.store.names("packs")) <= needed, "garbage is never deleted"

    def _check_noticed(self, inos: Iterable[int]) -> None:
        for ino in inos:
            assert not self._has_bad_copy(ino), f"the bad copy of inode {ino} is not noticed"
            file = self.files[ino]
            if file.damaged not in (None, file.version.data) and self._has_copy(ino):
                assert self.state(ino) == "conflict", f"the damage to inode {ino} is not noticed"

    def _check_access(self, volume: MemoryVolume, ino: int) -> None:
        inode = volume.inode(ino)
        assert (inode.mode, inode.uid) in self._access[inode.mtime], f"inode {ino} has the owner of other contents"

    def _note_access(self, ino: int) -> None:
        inode = self.volume.inode(ino)
        self._access[inode.mtime].add((inode.mode, inode.uid))

    def _check_restored(self, found: dict[str, Version], problems: dict[str, str]) -> None:
        mtimes = {version.mtime for version in found.values()}
        records = {row.get("record", "").encode() for row in self._intact_rows()}
        for ino, file in self.files.items():
            has_row = self.volume.nodes[ino].xattrs.get(RECORD) in records
            is_copied = file.version.pack and self._has_copy(ino) and not file.is_unlisted
            if is_copied and (has_row or not self._is_catalog_damaged):
                assert file.version.mtime in mtimes, f"inode {ino} has a copy, but was not restored: {problems}"
        if self._is_catalog_damaged and problems:
            return
        for path, version in found.items():
            is_aside = ".~" in path or path.startswith("lost+found/")
            assert is_aside or path in problems or version.mtime in self._recent[path], f"{path} is silently outdated"

    def _adopt(self, new: MemoryVolume, files: dict[int, ModelFile], *, has_problems: bool) -> None:
        is_catalog_unfinished = not self.volume.note("head")["base"]
        if not self.run(partial(administration.adopt, new), may_fail=has_problems or is_catalog_unfinished):
            administration.adopt(new, force=True)
        mtimes = {file.version.mtime for file in files.values()}
        self._reclaim(mtimes)
        for ino, file in list(self.files.items()):
            if file.version.mtime in mtimes:
                self._give_up(ino)
            else:
                self._lose(ino)
        self.volume, self.files, self._keeper = new, files, None
        self._deleted = {path: version for path, version in self._deleted.items() if path not in new.paths()}
        for ino in files:
            self._claim(ino)
        self._note_cataloged()

    def _identify(self, volume: MemoryVolume, ino: int) -> ModelFile:
        """Return the model of a restored file, which must have the bytes that were written at its mtime."""
        self._check_access(volume, ino)
        candidates = [it for it in self.versions if it.mtime == volume.inode(ino).mtime]
        if (data := self._read(volume, ino)) is not None:
            matching = [it for it in candidates if it.data == data]
            assert matching, f"the restored inode {ino} has wrong bytes"
            return ModelFile(matching[-1])
        assert candidates, f"the restored inode {ino} has a wrong mtime"
        pack, span = place_of(volume, ino)
        lost = [it for it in candidates if not it.is_in(self.store.data.get(pack, b""), span)]
        assert lost, f"the restored inode {ino} cannot be read, although its copy is intact"
        return ModelFile(Version(lost[-1].data, lost[-1].mtime))

    def _claim(self, ino: int) -> None:
        """Give a restored file a version of its own, whose copy is needed from now on."""
        old = self.files[ino].version
        self.files[ino].version = self._new_version(old.data, old.mtime)
        self._observe()

    def _read(self, volume: MemoryVolume, ino: int) -> bytes | None:
        """Return what a program would read, None for an error; the volume does not change."""
        if volume.inode(ino).offline_blocks:
            volume = volume.clone()
            ((_, error),) = recall.recall_all(volume, [ino])
            if error:
                assert error.errno == errno.EIO
                return None
        return volume.read(ino)

    def _observe(self) -> None:
        """Take note of new copies.  A record that a repair has left counts only after the comparison."""
        if self._awaits_reconcile():
            return
        for ino, file in self.files.items():
            if ino in self.volume.nodes and self._has_copy(ino):
                file.version.pack, file.version.span = place_of(self.volume, ino)
                if not file.is_unlisted:
                    self._reclaim({file.version.mtime})

    def _reclaim(self, mtimes: set[int]) -> None:
        """Note that lost versions have files again, which now decide how long their copies are needed."""
        for version in [it for it in self._unclaimed if it.mtime in mtimes]:
            self._unclaimed.remove(version)
            version.needed_until = 0

    def _has_copy(self, ino: int) -> bool:
        return self._is_recorded(ino, self.files[ino].version)

    def _is_recorded(self, ino: int, version: Version) -> bool:
        """Return True if the record of a file leads to an intact copy of a version."""
        pack, span = place_of(self.volume, ino)
        if not version.is_in(self.store.data.get(pack, b""), span):
            return False
        stored = int(self.volume.nodes[ino].xattrs[RECORD].split()[4])
        return self._recorded_mtime(ino) == version.mtime and bool(stored) == any(version.data)

    def _is_cut_off(self, ino: int) -> bool:
        """Return True if the listing shows that a pack lacks data of a file."""
        words = self.volume.nodes[ino].xattrs.get(RECORD, b"").split()
        return bool(words) and len(self.store.data.get(self.recorded_pack(ino), b"")) < int(words[3]) + int(words[4])

    def _recorded_mtime(self, ino: int) -> int:
        return int(self.volume.nodes[ino].xattrs[RECORD].split()[10])

    def _has_bad_copy(self, ino: int) -> bool:
        """Return True if a file relies on a copy that a fault has damaged."""
        return self.state(ino) in ("copied", "offline") and not self._has_copy(ino)

    def _intact_rows(self) -> Iterator[dict[str, Any]]:
        for name in self.store.names("catalog"):
            with suppress(OSError, EOFError, zlib.error):
                lines = gzip.decompress(self.store.data[name]).splitlines()
                yield from map(json.loads, lines[1:])

    def _new_version(self, data: bytes, mtime: int) -> Version:
        self.versions.append(version := Version(data, mtime))
        return version

    def _give_up(self, ino: int) -> None:
        if file := self.files.pop(ino, None):
            file.version.needed_until = 0 if file.is_unlisted else self.clock.true_time + KEEP_DELETED

    def _lose(self, ino: int) -> None:
        if self.files[ino].is_unlisted:
            self._give_up(ino)
        else:
            self._unclaimed.append(self.files.pop(ino).version)

    def _excuse_double_loss(self) -> None:
        """Allow that a file does not get its record back if the catalog is damaged too.  Its copy must still stay."""
        for file in self.files.values() if self._is_catalog_damaged and self._awaits_reconcile() else ():
            if file.is_suspect:
                self._unclaimed.append(file.version)
                file.version = self._new_version(file.version.data, file.version.mtime)

    def _awaits_reconcile(self) -> bool:
        return REPAIRED in self.volume.nodes[ROOT_INO].xattrs

    def _note_damaged(self, ino: int) -> None:
        file, data = self.files[ino], self._read(self.volume, ino)
        file.is_suspect = True
        has_checksums = self.recorded_pack(ino) and self._recorded_mtime(ino) == file.version.mtime
        if file.version.pack or file.damaged is not None or has_checksums:
            file.damaged = data
        else:  # without a checksum, nothing can tell this from what was written
            file.version = self._new_version(data, self.volume.inode(ino).mtime)
            self._after_user()

    def _note_damaged_pack(self, name: str) -> None:
        self._are_packs_damaged = True
        for version in self.versions:
            if version.pack == name and not version.is_in(self.store.data.get(name, b""), version.span):
                version.pack = None

    def _note_cataloged(self) -> None:
        for file in self.files.values():
            file.is_unlisted = False
        self._cataloged = {path: self.files[ino].version for path, ino in self.volume.paths().items()}
        self._recent = defaultdict(set, {path: {version.mtime} for path, version in self._cataloged.items()})

    def _after_user(self) -> None:
        self.volume.commit()
        for path, ino in self.volume.paths().items():
            self._recent[path].add(self.files[ino].version.mtime)
            self._deleted.pop(path, None)

    def _place(self, path: str) -> tuple[int, bytes]:
        """Return the directory of a path, which is made if necessary, and the last name."""
        *above, last = path.encode().split(b"/")
        parent = ROOT_INO
        for name in above:
            if name not in self.volume.entries(parent):
                self.volume.link(self.volume.create(stat.S_IFDIR | 0o755), parent, name)
            parent = self.volume.entries(parent)[name]
        return parent, last
