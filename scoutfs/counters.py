"""A node's statistics counters, which have the same names as in the kernel module (spec 02 §10.2, §10.3)."""

import threading
from collections.abc import Mapping

COUNTER_NAMES: tuple[str, ...] = tuple(
    """
    client_farewell_error
    inode_deleted
    item_invalidate
    lock_grant_request lock_grant_response lock_invalidate_request lock_invalidate_response lock_invalidate_sync
    lock_recover_request lock_shrink_attempted lock_wait
    log_merge_complete log_merge_start log_merge_wait_timeout
    net_dropped_response net_recv_bytes net_recv_dropped_duplicate net_recv_error net_recv_invalid_message
    net_recv_messages net_send_bytes net_send_error net_send_messages net_unknown_request
    orphan_scan orphan_scan_attempts orphan_scan_cached orphan_scan_empty orphan_scan_error orphan_scan_item
    orphan_scan_omap_set
    quorum_candidate_server_stopping quorum_elected quorum_fence_error quorum_fence_leader quorum_recv_error
    quorum_recv_heartbeat quorum_recv_invalid quorum_recv_resignation quorum_recv_vote quorum_send_heartbeat
    quorum_send_heartbeat_dropped quorum_send_request quorum_send_resignation quorum_send_vote
    quorum_server_shutdown quorum_term_follower
    reclaimed_open_logs
    server_commit_queue server_commit_worker
    srch_compact_error srch_rotate_log
    statfs
    trans_commit_data_alloc_low trans_commit_dirty_meta_full trans_commit_fsync trans_commit_meta_alloc_low
    trans_commit_sync_fs trans_commit_timer trans_commit_written
    """.split()  # noqa: SIM905 - a list would take a line for each name
)
"""The counters that a node keeps.  Each is a file in its `counters/` directory.

The kernel module's other counters are left out, because a constant 0 would claim that their events never happen.
"""


class Counters:
    """Counters that start at zero and never decrease.  Thread-safe.

    A name that is not in `COUNTER_NAMES` raises KeyError.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._values = dict.fromkeys(COUNTER_NAMES, 0)

    def add(self, name: str, n: int = 1) -> None:
        """Add `n` to the counter `name`."""
        with self._lock:
            self._values[name] += n

    def merge(self, other: Mapping[str, int]) -> None:
        """Add all values from `other`, which is a `snapshot` taken in another process."""
        with self._lock:
            # Calculate all sums first: an unknown name must not leave a partial update.
            self._values.update({name: self._values[name] + value for name, value in other.items()})

    def snapshot(self) -> dict[str, int]:
        """Return a copy of all values, by name."""
        with self._lock:
            return dict(self._values)
