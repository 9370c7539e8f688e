"""The roots of the committed trees, as the server sends them to nodes (spec 07 §3.16)."""

from scoutfs.format.superblock import SuperBlock
from scoutfs.metadata.btree import Root
from scoutfs.metadata.shared_trees.group_commit import GroupCommit
from scoutfs.metadata.snapshot import Roots, build_roots


class CommittedRoots:
    """Cache of the encoded roots, which most grants carry and only a commit changes."""

    def __init__(self, volume: GroupCommit) -> None:
        self._volume = volume
        self._source: SuperBlock | None = None
        self._encoded = b""

    def encoded(self) -> bytes:
        """Return the roots of the last commit, as in the response to GET_ROOTS."""
        stable = self._volume.stable
        if stable is not self._source:
            self._source = stable
            self._encoded = build_roots(Roots(*(Root.of(stable.raw[name]) for name in Roots._fields)))
        return self._encoded
