"""Leaving an archive: the recall of all files, the proof that none is offline, and the detachment (spec 08 §13).

The order `LEAVING` is the only state, and each step finds out by itself what is left to do.  So the command continues
after any interruption.  Nothing here writes to the target.
"""

import errno
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import chain

from scoutfs.api import Description, ScoutfsError, recall_reserve
from scoutfs.archive.files import marks, orders
from scoutfs.archive.files.comparison import DataConflict
from scoutfs.archive.files.contents import NO_COPY
from scoutfs.archive.files.inode_set import InodeSet
from scoutfs.archive.files.lock_files import PACKS, RECORDS, ROOT_INO, SPACE
from scoutfs.archive.files.policy import XATTR
from scoutfs.archive.files.scanner import ChangeFeed, FileMarker, readable_files
from scoutfs.archive.files.volume import GONE, ArchivedVolume
from scoutfs.archive.jobs import holdings, recall
from scoutfs.archive.jobs.copier import Progress, no_progress
from scoutfs.archive.targets import packs
from scoutfs.archive.targets.targets import ColdObject
from scoutfs.host.sizes import count_text, size_text

THAW_PAUSE = 60.0
"""Seconds between two attempts at the copies that are being thawed."""
COMMIT_PAUSE = 0.2
"""Seconds between two checks of whether all nodes have committed."""

Report = Callable[[int, ScoutfsError], None]
"""Callback for each file that prevents the leaving, with its inode number and the reason."""

_OF_A_COPY = marks.RECORD, marks.LABEL, marks.FAILURE, marks.CONFLICT
_NOTES = "head", "catalog", "collect", "scrub", "rounds", "restore", holdings.NOTE


@dataclass(slots=True)
class RecallNeed:
    """The offline files, their number, and the bytes that their recall takes.  `obstacles` others were reported."""

    inos: InodeSet = field(default_factory=InodeSet)
    files: int = 0
    bytes: int = 0
    obstacles: int = 0


class LeavingAttempt:
    """One attempt to leave the archive.  Call `check` and then `run`.  Both raise ScoutfsError."""

    def __init__(self, volume: ArchivedVolume, report: Report) -> None:
        self._volume = volume
        self._report = report
        self._feed = ChangeFeed(volume)
        self.need = self._examine(_changed(self._feed))
        free, total = volume.data_space()
        self.room = max(free - recall_reserve(total // packs.BLOCK_SIZE) * packs.BLOCK_SIZE, 0)
        """Bytes that the volume can take."""

    def check(self) -> None:
        """Raise ScoutfsError unless all files can be recalled, and fit.  This changes nothing."""
        _refuse_for(self.need.obstacles)
        if self.need.bytes > self.room:
            text = f"the offline files need {size_text(self.need.bytes)}, but {self._volume.name} has room for"
            remedy = f"grow it by {size_text(self.need.bytes - self.room)}, or delete files"
            raise ScoutfsError(f"{text} {size_text(self.room)}: {remedy}", errno.ENOSPC)

    def run(self, progress: Progress = no_progress, on_thaw: Callable[[int], None] = lambda count: None) -> None:
        """Stop all releases, recall all files, and detach the archive.  Call `clean_up` afterwards.

        on_thaw: called with the number of cold files before each wait for them
        """
        volume = self._volume
        with volume.locked(RECORDS):  # a release holds it from its last check until its end
            volume.give_order(orders.LEAVING)
        offline, earlier = self.need.inos, InodeSet()
        while True:
            self._recall(offline, progress, on_thaw)
            # Whatever makes a file offline holds one of these locks, and afterwards finds no policy.
            with volume.locked(SPACE), volume.locked(PACKS), volume.locked(RECORDS):
                self._check_order()
                self._await_commits()
                left = self._examine(chain(offline, _changed(self._feed) - offline))
                _refuse_for(left.obstacles)
                if not left.files:
                    volume.set_hidden(ROOT_INO, {XATTR: None})
                    volume.sync()
                    return
            stuck = [ino for ino in left.inos if ino in earlier]
            for ino in stuck:
                self._report(ino, ScoutfsError("it still has offline blocks after its recall", errno.ENODATA))
            _refuse_for(len(stuck))
            offline = earlier = left.inos

    def _examine(self, inos: Iterable[int]) -> RecallNeed:
        need = RecallNeed()
        for ino, file in self._volume.describe_all(inos):
            if file is None:
                continue
            if isinstance(file, ScoutfsError):
                self._report(ino, file)  # it may have offline blocks
                need.obstacles += 1
            elif obstacle := self._obstacle(file):
                self._report(ino, obstacle)
                need.obstacles += 1
            elif file.inode.offline_blocks:
                need.inos.add(ino)
                need.files += 1
                need.bytes += packs.whole_blocks(marks.offline_bytes(file, self._volume.policy))
        return need

    def _obstacle(self, file: Description) -> ScoutfsError | None:
        """Return what the administrator must settle first.  A deleted file may have lost its record on its way out."""
        policy = self._volume.policy
        if not file.inode.nlink:
            return None
        state = marks.state_of(file, policy, b"")
        if state is marks.ArchiveState.CONFLICT:
            return DataConflict(marks.conflict(file))
        if file.inode.offline_blocks and not marks.current_record(file, policy):
            return ScoutfsError(NO_COPY, errno.EIO)
        if state is marks.ArchiveState.LOST:
            advice = "if its copy is good again, run scoutfs archive verify on it"
            return ScoutfsError(f"it is lost: {marks.failure(file)}; {advice}", errno.EIO)
        return None

    def _recall(self, inos: InodeSet, progress: Progress, on_thaw: Callable[[int], None]) -> None:
        while True:
            cold = InodeSet()
            failures = 0
            for ino, error in recall.recall_all(self._volume, inos, progress):
                if isinstance(error, ColdObject):
                    cold.add(ino)
                elif error and error.errno not in GONE:
                    self._report(ino, error)
                    failures += 1
                    if error.errno == errno.ENOSPC:
                        break
                self._check_order()
            _refuse_for(failures)
            count = sum(1 for _ in cold)
            if not count:
                return
            on_thaw(count)
            time.sleep(THAW_PAUSE)
            inos = cold

    def _check_order(self) -> None:
        self._volume.refresh()
        if not self._volume.is_leaving:
            raise ScoutfsError("another command has cancelled or finished the leaving", errno.ECANCELED)

    def _await_commits(self) -> None:
        """Wait until each transaction that is open now has been committed.  One may have a killed process's release."""
        volume = self._volume
        for _ in range(2):  # the second change is in a transaction that begins after this call
            volume.give_order(orders.LEAVING)
        root = volume.describe(ROOT_INO)
        while root and volume.changes(1 << 63)[0] < root.inode.meta_seq:
            time.sleep(COMMIT_PAUSE)


def cancel(volume: ArchivedVolume) -> None:
    """Stay with the archive, so that files are released again.  Raises ScoutfsError if it is already detached."""
    with volume.locked(RECORDS):
        if volume.is_leaving:
            volume.end_order(orders.LEAVING)
        elif volume.stored_policy is None:
            text = f"{volume.name} has already left its archive: finish with scoutfs archive leave DIR"
            raise ScoutfsError(text, errno.EALREADY)


def clean_up(volume: ArchivedVolume) -> None:
    """Remove the traces of a detached archive.  With a record, a repair would turn a file's lost blocks offline."""
    with volume.locked(PACKS), volume.locked(RECORDS):
        if volume.stored_policy:
            return  # it has a new archive
        marker = FileMarker(volume)
        for file in readable_files(volume, _changed(ChangeFeed(volume))):
            traces = dict.fromkeys(name for name in _OF_A_COPY if name in file.xattrs)
            try:
                if not marker.mark(file, traces) and traces:  # it is being written
                    volume.set_hidden(file.inode.ino, traces)
            except ScoutfsError as error:
                if error.errno not in GONE:
                    raise
        for name in _NOTES:
            volume.remove_note(name)
        volume.end_order(orders.PAUSED)
        volume.end_order(orders.LEAVING)


def _changed(feed: ChangeFeed) -> InodeSet:
    """Return the inodes that have changed, including deleted ones that are still open."""
    # An inode can move behind the position of the first poll.  That takes a new transaction, which the second finds.
    return InodeSet(chain.from_iterable(chain(feed.poll(), feed.poll())))


def _refuse_for(count: int) -> None:
    if count:
        text = f"the archive stays attached, because of {count_text(count, 'file')}"
        raise ScoutfsError(f"{text}: mend or delete each, and run the command again", errno.EBUSY)
