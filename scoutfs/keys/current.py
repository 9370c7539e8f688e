"""A node's current shared keys, as seen by each of its processes."""

import mmap

from scoutfs.format.mark import MemberFeature
from scoutfs.format.quorum import QuorumBlock
from scoutfs.keys.ring import TEXT_MAX, KeyRefused, KeyRing, can_talk, ids_text


class CurrentKeys:
    """A node's shared keys.  They can be rotated, but a node that has keys never goes on without any.

    This class holds the keys of a key file, and its subclass `VolumeKeys` those of the volume.

    ring: the current keys; may be replaced at any time and read from any thread
    clients: (address, key IDs) for each client that is connected to this process's server
    """

    follows_volume = False
    """True if the keys are whichever the volume has."""
    admits_plaintext = False
    """True while the volume is adopting its first key, which not all nodes have yet."""

    def __init__(self, ring: KeyRing | None = None) -> None:
        self.ring = ring or KeyRing()
        self.clients: dict[object, tuple[str, tuple[int, ...]]] = {}
        # The supervisor forks each member process from its state at mount time, so rotated keys have to be passed
        # through shared memory.
        self._shared = mmap.mmap(-1, 2 * TEXT_MAX) if self.ring.keys else None
        self.share(self.ring)

    def can_talk_to(self, block: QuorumBlock) -> bool:
        """Return True if the member of a quorum block has one of our keys, or reads its keys from where we do."""
        return (self.follows_volume and block.has(MemberFeature.VOLUME_KEY)) or can_talk(self.ring.ids, block.key_ids)

    def admits(self, key_id: int) -> bool:
        """Return True if a connection with this key may stay open.  The ID 0 stands for plaintext."""
        ids = self.ring.ids
        return key_id in ids if key_id else self.admits_plaintext or not ids

    def refresh(self) -> None:
        """Reread the keys.  Those of a key file change only by a remount."""

    def notice(self) -> bytes:
        """Return what a server tells a peer that asks for the generation of its key (spec 07 §7.9)."""
        return b""

    def share(self, ring: KeyRing) -> None:
        """Use `ring` in this process, and in member processes that start later."""
        self.ring = ring
        if self._shared is not None:
            self._shared[:] = ring.text.encode().ljust(len(self._shared))

    def take(self, text: str) -> str:
        """Load keys from key file text into this process.  Return "" on success, or the reason for refusing them.

        They are refused if the text is invalid or a connected client has none of them.
        """
        try:
            ring = KeyRing.parse(text)
        except KeyRefused as error:
            return str(error)
        for address, ids in self.clients.copy().values():
            if not can_talk(ring.ids, ids):
                lacks = f"no common key: the node at {address} has only {ids_text(ids)}"
                return f"{lacks}: remount it with {ids_text(ring.ids)} first, or unmount it"
        self.ring = ring
        return ""

    def inherit(self) -> None:
        """Load the keys that the mount process shared most recently.  Raises KeyRefused."""
        if self._shared is not None:
            self.ring = KeyRing.parse(self._shared[:].decode())
