"""Ranking of a file for release, by how recently and how often it was used (spec 08 §4.1).  Pure.

Plain LRU lets one scan of old files displace the working set.  Two rules prevent that.  A file that a reader has
recalled is *on probation* until it is used again, and ranks as if it had been idle for `RECENT`.  And a file that was
written or used repeatedly is in a higher tier than those used once.  A nightly scan would defeat both rules, so the
nodes do not report scans of the whole volume as uses, and the access times that those have set are ignored.
"""

from enum import IntEnum
from typing import NamedTuple

from scoutfs.api import Description, FileUse, Inode
from scoutfs.archive.files import marks
from scoutfs.archive.files.marks import RECENT, SECOND
from scoutfs.archive.files.policy import DAY

SKEW = 60
"""Seconds by which the clocks of hosts may differ without affecting the order."""
STREAK_MAX = 2
"""Number of times that a file in repeated use is put on probation.  Otherwise a new working set might never stay."""
STREAK_GAP = DAY // 2
"""Seconds between its last two uses from which a file stays on probation all the same, because the job is nightly."""


class UseTier(IntEnum):
    """Class of a file.  No file is released while a lower tier has one that can be.

    REPEATED: it was written within `RECENT`, or used within `RECENT` and again within `RECENT` before that
    RECALLING: partly online, and either open or in the middle of a whole-file recall
    """

    ORDINARY = 0
    REPEATED = 1
    OPEN = 2
    RECALLING = 3


class Candidate(NamedTuple):
    """File with its rank.  Within a tier, the earliest `time` (seconds since 1970) is released first.

    resting_since: time from which `copy-after` counts; a read does not renew it
    """

    time: int
    inode: Inode
    tier: UseTier
    is_on_probation: bool
    use: FileUse
    resting_since: int


def rank(file: Description, since: int, use: FileUse, now: int) -> Candidate:
    """Rank a file that has the time `since` in its queue.  The result's time is earlier only if that is after `now`."""
    inode = file.inode

    def latest(*times: int) -> int:
        # Users can set any time, and one in the future would keep the file online forever.
        return max((time for time in times if time <= now + SKEW), default=0)

    atime, mtime = inode.atime // SECOND, inode.mtime // SECOND
    # rsync and tar give a new file an old mtime, but leave it a new atime.
    written = latest(mtime, min(inode.crtime // SECOND, atime))
    began = latest(0 if use.scanned and atime <= use.scanned + SKEW else atime, mtime, use.began)
    is_repeated = use.began - use.previous < RECENT and now - use.began < RECENT
    is_frequent = use.began - use.previous < STREAK_GAP
    fetched, streak = marks.Fetches.of(file)
    is_only_fetched = fetched > 0 and began <= fetched + (0 if is_repeated else SKEW)
    is_on_probation = is_only_fetched and not (is_repeated and streak > STREAK_MAX and is_frequent)

    may_be_recalling = marks.FETCHED not in file.xattrs and now - since < DAY
    if inode.offline_blocks and (use.is_open or may_be_recalling):
        tier = UseTier.RECALLING
    elif use.is_open:
        tier = UseTier.OPEN
    elif (is_repeated and not is_only_fetched) or (now - written < RECENT and not fetched):
        tier = UseTier.REPEATED
    else:
        tier = UseTier.ORDINARY
    time = since if is_on_probation else max(since, began, use.ended)
    is_read_since = max(began, use.ended) >= since
    resting_since = min(since, inode.mtime // SECOND) if is_read_since else since
    return Candidate(min(time, now), inode, tier, is_on_probation, use, resting_since)


def is_used_since(candidate: Candidate, use: FileUse) -> bool:
    """Return True if a file has been opened since it was ranked."""
    return use.is_open or use.began > candidate.use.began
