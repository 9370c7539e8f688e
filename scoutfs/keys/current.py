"""Current keys of a mount, in each of its processes."""

from __future__ import annotations

import mmap

from scoutfs.keys.ring import TEXT_MAX, KeyRefused, KeyRing, can_talk, ids_text


class CurrentKeys:
    """Keys of a mount.  A mount with keys always has some, and one without never gets any.

    ring: may be replaced at any time, and read from any thread
    clients: address and key IDs of each client that is connected to the server of this process
    """

    def __init__(self, ring: KeyRing | None = None) -> None:
        self.ring = ring or KeyRing()
        self.clients: dict[object, tuple[str, tuple[int, ...]]] = {}
        # The supervisor forks each member process from the state at the start of the mount; this memory is shared.
        self._shared = mmap.mmap(-1, 2 * TEXT_MAX) if self.ring.keys else None
        self.share(self.ring)

    def share(self, ring: KeyRing) -> None:
        """Use `ring` in this process, and in member processes that start later."""
        self.ring = ring
        if self._shared is not None:
            self._shared[:] = ring.text.encode().ljust(len(self._shared))

    def take(self, text: str) -> str:
        """Use the keys of a key file in this process, unless a client has none of them; return the reason then."""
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
        """Use the keys that the mount process has shared last.  Raises KeyRefused."""
        if self._shared is not None:
            self.ring = KeyRing.parse(self._shared[:].decode())
