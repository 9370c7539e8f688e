"""The rule for when a node without changes has to commit anyway (spec 07 §3.9)."""

from scoutfs.metadata.shared_trees.log_trees import all_log_trees, is_open
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.server.trees.get_log_trees import is_merge_due

RENEWAL_INTERVAL = 10.0
"""Age in seconds by which a transaction that holds others back is renewed, as if its node committed periodically."""

CHECKS_PER_INTERVAL = 20
"""Number of times in each `RENEWAL_INTERVAL` that the server looks for such transactions."""


def transactions_to_renew(volume: ServerVolume) -> list[int]:
    """Return the nodes whose open transactions hold back a merge, or hide committed changes from index walks.

    An index walk stops before the oldest open transaction (spec 04 §11.5).  An item's seq is at least that of its
    transaction, so a node that is newer than all items hides nothing.  Merged items need no check, because a merge
    starts only after all transactions have ended.
    """
    log_trees = all_log_trees(volume)
    newest_item = max((trees.max_item_seq for trees in log_trees), default=0)
    return [
        trees.rid
        for trees in log_trees
        if is_open(trees) and (trees.get_trans_seq < newest_item or is_merge_due(volume, log_trees, trees.rid))
    ]
