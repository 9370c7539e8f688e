"""File operations of a volume, independent of FUSE: inodes, directories, attributes, data and quotas as items.

The modules:

    items, store, batch         interfaces for reading and changing items, and one operation's changes
    long_scans                  scans that take several attempts of an operation
    caller, errors              who asks for an operation, and how it can fail
    inode, inode_item           inodes
    attributes, attr_x, acl     mode, owner and times; ScoutFS-specific attributes; ACLs
    namespace/                  directories: create, link, unlink and rename
    data/, versions             file contents, and their data versions
    xattr/                      extended attributes

    quota                       enforcement of quotas
    quota_rules, quota_index    the rules, and the search for the one that applies
    quota_usage, quota_ledger   an inode's usage, and a node's account of what the totals lack

    filesystem                  read-only access without a mount
    file_objects, walk          Python file objects, and traversal of a tree
    unlocked_reads              the proof that data which was read without a lock is the file's own
    replayed                    the synced state, including the intent logs
    rebuild, outdated           lost names and stale extents on a damaged volume
"""
