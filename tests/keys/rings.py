"""Keys for tests."""

from contextlib import AbstractContextManager
from unittest import mock

from scoutfs.keys.current import CurrentKeys
from scoutfs.keys.files import new_key
from scoutfs.keys.ring import KeyRing, SharedKey

OLD, NEW, OTHER = new_key(), new_key(), new_key()


def without_key() -> AbstractContextManager[object]:
    """Return a context in which mkfs stores no key, like that of version 0.4.0 or of the kernel module."""
    return mock.patch("scoutfs.tools.offline.mkfs.new_record", return_value=None)


def holding(*keys: SharedKey) -> CurrentKeys:
    """Return the keys of a mount."""
    return CurrentKeys(KeyRing(keys))
