"""Choice of the new directories that get a cluster lock of their own (docs/internals/design.md#inode-numbers).  Pure.

Any directory may become the home of a user or an application, so by default each one begins a *tree*, whose inodes
share no lock with others.  That is too expensive for all the directories of a large *copy*: a hierarchy that one
thread creates, as `cp`, `tar` and `rsync` do.  Homes are near the top of a copy, so only its interior shares locks.

Depth is a poor measure of "near the top", because /srv/data/apps is deep but narrow.  We use the *rank* of a directory:
the product of the positions, each among its siblings, of the directories on the way to it.  It estimates into how many
parts the copy has branched by then.
"""

from collections import OrderedDict, deque
from dataclasses import dataclass, replace

RANK_MAX = 1024
"""Highest rank of a directory whose subdirectories begin trees.  It admits two levels of initials above mailboxes."""
DEPTH_MAX = 12
"""Greatest depth in a copy at which a directory begins a tree, however little the copy branches."""
FILE_WEIGHT = 4
"""Number of siblings that a file counts for.  A directory of homes has few files, unlike one inside an application."""
MANY_FILES = 8
"""Number of files from which a directory counts as filled.  Further files do not count as siblings."""
INNER_DEPTH, INNER_RANK = 2, 3
"""Least depth in a copy, and least rank, of a directory whose subdirectories are probably parts of one application."""
COMPACT_RANK = 64
"""Rank above which a tree is compact at any depth."""
REPOSITORIES = (b".git", b".hg", b".svn")
"""Names of directories that belong to one application, although many processes create their subdirectories."""
DIRECTORIES_MAX = 16_384
"""Maximum number of directories that are remembered.  A new copy begins in a directory that has been forgotten."""
JOINED_MAX = 1024
"""Maximum number of those that have joined another's tree.

They must not displace the others, because `rsync` creates all mailboxes before it fills the first.
"""


@dataclass(slots=True)
class PlaceInCopy:
    """Position of a directory in a copy, and what this node has created in it.

    parent_ino: directory in which this node created it, or 0
    level: number of known directories above it
    thread: ID of the thread that makes the copy
    depth: distance from the directory in which the copy began
    beside: inode whose tree the directory joins, or 0 if it begins a tree
    is_compact: True if the files of that new tree share a lock with its directories.  This halves the number of locks,
        but writing a file then disturbs hosts that only pass through the directory.
    is_private: True in and below one of `REPOSITORIES`
    files, subdirectories: numbers of entries that were created since the copy began
    all_subdirectories: number of subdirectories that any thread has created and not removed
    latest: inode number of the copy's latest subdirectory
    """

    parent_ino: int = 0
    level: int = 0
    thread: int = 0
    depth: int = 0
    rank: int = 1
    beside: int = 0
    is_compact: bool = False
    is_private: bool = False
    files: int = 0
    subdirectories: int = 0
    all_subdirectories: int = 0
    latest: int = 0


class Placement:
    """Record of the directories that a node has recently created or added subdirectories to."""

    def __init__(self) -> None:
        self._places: OrderedDict[int, PlaceInCopy] = OrderedDict()
        self._joined: deque[int] = deque()

    def choose(self, parent_ino: int, name: bytes, thread: int) -> PlaceInCopy:
        """Return the place of a new subdirectory.  Call `directory_added` once it has a number."""
        parent = self._places.pop(parent_ino, None) or PlaceInCopy(thread=thread)
        if parent.thread != thread:
            parent = replace(parent, thread=thread, depth=0, rank=1, files=0, subdirectories=0, latest=0)
        self._remember(parent_ino, parent)
        parent.subdirectories += 1
        parent.all_subdirectories += 1
        # Thousands of mailboxes need only one lock each, even if a separate process creates each of them.
        position = parent.all_subdirectories if parent.all_subdirectories > RANK_MAX else parent.subdirectories
        rank = min(parent.rank * (position + FILE_WEIGHT * min(parent.files, MANY_FILES)), RANK_MAX + 1)
        is_inner = parent.depth >= INNER_DEPTH and parent.rank >= INNER_RANK
        beside = 0
        if parent.rank > RANK_MAX or parent.depth >= DEPTH_MAX or parent.is_private:
            beside = parent_ino
        elif is_inner and self._is_filled_leaf(parent.latest):
            beside = parent.latest  # siblings tend to be alike, and a home would have subdirectories
        is_private = parent.is_private or name in REPOSITORIES
        is_compact = is_inner or rank > COMPACT_RANK
        return PlaceInCopy(parent_ino, parent.level + 1, thread, parent.depth + 1, rank, beside, is_compact, is_private)

    def directory_added(self, ino: int, place: PlaceInCopy) -> None:
        """Record the inode number of the directory for which `choose` has returned `place`."""
        if (parent := self._places.get(place.parent_ino)) is not None:
            parent.latest = ino
        self._remember(ino, place)
        if place.beside:
            self._joined.append(ino)
            if len(self._joined) > JOINED_MAX:
                self._places.pop(self._joined.popleft(), None)

    def file_added(self, parent_ino: int) -> None:
        """Record that a directory has a new entry other than a subdirectory."""
        if (parent := self._places.get(parent_ino)) is not None:
            parent.files += 1

    def removed(self, ino: int) -> None:
        """Forget an inode that has lost its last link."""
        place = self._places.pop(ino, None)
        if place is not None and (parent := self._places.get(place.parent_ino)) and parent.all_subdirectories:
            parent.all_subdirectories -= 1
            parent.subdirectories = min(parent.subdirectories, parent.all_subdirectories)

    def _is_filled_leaf(self, ino: int) -> bool:
        place = self._places.get(ino)
        return place is not None and place.files >= MANY_FILES and not place.all_subdirectories

    def _remember(self, ino: int, place: PlaceInCopy) -> None:
        self._places[ino] = place
        if len(self._places) > DIRECTORIES_MAX:
            self._places.popitem(last=False)
