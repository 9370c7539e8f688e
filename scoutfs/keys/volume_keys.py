"""The keys of a node without a key file: those on the metadata device (spec 07 §7.7).

Each process of a node rereads the device, and keeps the greatest record that it has seen.  It writes that record back
if the device has lost it.  So all nodes come to hold the same keys, and no message can change them.
"""

import contextlib
import hmac
import os
import struct
import threading

from scoutfs.format.key_record import LINEAGE_SIZE, KeyRecord
from scoutfs.keys.current import CurrentKeys
from scoutfs.keys.files import new_key
from scoutfs.keys.ring import KeyRing, SharedKey
from scoutfs.storage.device import Device, DeviceError
from scoutfs.storage.key_copies import read_key_copies, write_key_copies
from scoutfs.storage.volume import Volume

READ_INTERVAL = 1.0
"""Seconds between two reads of the record by one process."""

_NOTICE = struct.Struct("<8sQQ")
_TAG_SIZE = 16
NOTICE_SIZE = _NOTICE.size + _TAG_SIZE
"""Size in bytes of the notice in which a server tells the generation of its key."""


def new_record(generation: int, *, beside: KeyRecord | None = None, admits_plaintext: bool = False) -> KeyRecord:
    """Return a record with a random key, followed by the newest key of `beside`."""
    key = new_key()
    older = beside.keys[:1] if beside else ()
    lineage = beside.lineage if beside else os.urandom(LINEAGE_SIZE)
    return KeyRecord(generation, ((key.private, key.certificate), *older), lineage, admits_plaintext)


class VolumeKeys(CurrentKeys):
    """A node's view of the volume's keys.  The methods block, and any thread may call them.

    record: the greatest record seen; None while the volume has no key
    is_stored: True if all copies had `record` at the last read
    """

    follows_volume = True

    def __init__(self, volume: Volume) -> None:
        """Read the keys, and write nothing.  Raises ScoutfsError."""
        super().__init__()
        self.record: KeyRecord | None = None
        self.is_stored = False
        self._volume = volume
        self._lock = threading.Lock()
        self._read()

    def inherit(self) -> None:
        self.refresh()

    def refresh(self) -> None:
        """Reread the keys, and restore them if the device has lost them.  Raises ScoutfsError."""
        lost = self._read()
        # The superblock shows that the device has not been formatted again, and that no tool has removed the key.
        if lost is not None and self._volume.read_super().has_key:
            with contextlib.suppress(DeviceError):  # the next call tries again
                write_key_copies(self._volume.meta, self._volume.fsid, lost)

    def store(self, meta: Device, record: KeyRecord) -> None:
        """Write a record through `meta`, which is under a lease, and then use it.  Raises ScoutfsError."""
        write_key_copies(meta, self._volume.fsid, record)
        self._read()

    def notice(self) -> bytes:
        return b"" if self.record is None else self._notice_of(self.record.generation)

    def is_outdated_by(self, notice: bytes) -> bool:
        """Return True if a server's notice shows a key that our device has never had.  Raises ScoutfsError.

        A volume without a key cannot verify the notice, but then no other message is verified either.
        """
        if len(notice) != NOTICE_SIZE:
            return False
        self.refresh()
        _, _, generation = _NOTICE.unpack_from(notice)
        expected = self._notice_of(generation)
        is_later = self.record is None or generation > self.record.generation
        return is_later and hmac.compare_digest(notice[: len(expected)], expected)

    def _notice_of(self, generation: int) -> bytes:
        body = _NOTICE.pack(b"scoutgen", self._volume.fsid, generation)
        return body + (hmac.digest(self.record.lineage, body, "sha256")[:_TAG_SIZE] if self.record else b"")

    def _read(self) -> KeyRecord | None:
        """Take the device's record if it is greater than ours.  Return ours if that is the greater one."""
        held = self.record
        copies = read_key_copies(self._volume.meta, self._volume.fsid).values()
        found = max(filter(None, copies), default=None)
        if held is None and (found is None or found.admits_plaintext):
            # An adoption begins with the commit that sets HAS_KEY, not with the record that is written before it.
            if not self._volume.read_super().has_key:
                return None
            # That record may have been written since our read.  If there is none, every real one outranks ours.
            copies = read_key_copies(self._volume.meta, self._volume.fsid).values()
            found = max(filter(None, copies), default=None)
            held = None if found else new_record(0)
        best = max(filter(None, (held, found)))
        with self._lock:
            if self.record is None or best > self.record:
                self.admits_plaintext = best.admits_plaintext
                self.ring = KeyRing(tuple(SharedKey(*key) for key in best.keys))
                self.record = best
            self.is_stored = all(copy == self.record for copy in copies)
        return None if best == found else best
