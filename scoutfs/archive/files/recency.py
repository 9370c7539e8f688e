"""Ranking of a file for release, by how recently and how often it was used (spec 08 §4.1).  Pure.

Plain LRU lets one scan of old files displace the working set.  Two rules prevent that.  A file that a reader has
recalled is *on probation* until it is used again, and ranks as if it had been idle for `RECENT`.  And a file that was
used repeatedly is in a higher tier than those used once.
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


class UseTier(IntEnum):
    """Class of a file.  No file is released while a lower tier has one that can be.

    REPEATED: its last two uses were within `RECENT` of each other, and the last within `RECENT` of now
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
    # Users can set any time, and one in the future would keep the file online forever.
    times = inode.atime // SECOND, inode.mtime // SECOND, use.began
    began = max((time for time in times if time <= now + SKEW), default=0)
    is_repeated = use.began - use.previous < RECENT and now - use.began < RECENT
    fetched, streak = marks.Fetches.of(file)
    is_only_fetched = fetched > 0 and began <= fetched + (0 if is_repeated else SKEW)
    is_on_probation = is_only_fetched and not (is_repeated and streak > STREAK_MAX)

    may_be_recalling = marks.FETCHED not in file.xattrs and now - since < DAY
    if inode.offline_blocks and (use.is_open or may_be_recalling):
        tier = UseTier.RECALLING
    elif use.is_open:
        tier = UseTier.OPEN
    elif is_repeated and not is_only_fetched:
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
