"""Directory listings that the kernel may have cached, and when each should be invalidated."""

from collections.abc import Iterable


class ReaddirCache:
    """Record of the listings in the kernel's cache, ordered by the time of their last READDIRPLUS reply.

    Programs often stat the entries that they have just listed.  READDIRPLUS returns the attributes of many inodes in
    one reply, whereas after a cached listing each stat may need its own request.  So a listing is invalidated when one
    of its inodes is evicted, which makes it *useless*, or `lifetime` seconds after its last reply.
    """

    def __init__(self, lifetime: float) -> None:
        self._lifetime = lifetime
        self._handed_out: dict[int, float] = {}
        """Time of the last reply, by directory, oldest first."""
        self._useless: set[int] = set()

    def __contains__(self, dir_ino: int) -> bool:
        return dir_ino in self._handed_out

    @property
    def deadline(self) -> float:
        """Time at which the oldest listing expires; infinity if there is none."""
        return next(iter(self._handed_out.values()), float("inf")) + self._lifetime

    def hand_out(self, dir_ino: int, now: float) -> None:
        """Record a reply that contains part of a directory's listing."""
        self._handed_out.pop(dir_ino, None)
        self._handed_out[dir_ino] = now

    def lose(self, dir_inos: Iterable[int], since: float) -> list[int]:
        """Forget the invalidated listings of `dir_inos`.  Return the directories last listed after the time `since`."""
        lost = {ino: self._handed_out.pop(ino) for ino in dir_inos if ino in self._handed_out}
        return [ino for ino, time in lost.items() if time > since]

    def lacks_attributes(self, dir_ino: int) -> bool:
        """Mark a cached listing as useless, because the kernel lacks the attributes of some of its entries.

        Returns False if the listing is not cached or was already marked.
        """
        if dir_ino not in self._handed_out or dir_ino in self._useless:
            return False
        self._useless.add(dir_ino)
        return True

    def take_useless(self, now: float) -> list[tuple[int, float]]:
        """Return (directory, time of last reply) for each expired or useless listing.

        Pass the result to `forgotten` after invalidating these listings.
        """
        useless = self._useless
        self._useless = set()
        for ino, time in self._handed_out.items():
            if time + self._lifetime > now:
                break
            useless.add(ino)
        return [(ino, self._handed_out[ino]) for ino in useless if ino in self._handed_out]

    def forgotten(self, listings: Iterable[tuple[int, float]]) -> None:
        """Forget the listings that `take_useless` returned, unless they have had another reply since."""
        for ino, time in listings:
            if self._handed_out.get(ino) == time:
                del self._handed_out[ino]
