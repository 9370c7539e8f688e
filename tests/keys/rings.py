"""Keys for tests."""

from scoutfs.keys.current import CurrentKeys
from scoutfs.keys.files import new_key
from scoutfs.keys.ring import KeyRing, SharedKey

OLD, NEW, OTHER = new_key(), new_key(), new_key()


def holding(*keys: SharedKey) -> CurrentKeys:
    """Return the keys of a mount."""
    return CurrentKeys(KeyRing(keys))
