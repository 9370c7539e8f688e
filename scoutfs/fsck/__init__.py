"""Read-only check of a volume: every block, every tree, the owner of every block, every file.

The check never writes and never repairs. It skips damaged structures, reports them and continues.

kinds, messages_metadata, messages_files, text
                    kinds of findings and their texts
report              findings of one check
reconcile           comparison of two multisets in constant memory
bitmap              sparse set of block numbers
space               owners of blocks; each block has exactly one
blocks, tree        verified blocks; tree traversal that survives damage
superblock, quorum, allocators, logs, srch
                    structures of the servers
forest              items of files, merged from the volume's tree and all log trees
inodes, xattrs, quota
                    items of each inode, and quota rules
links               references between inodes and indexes
check               all checks in order
"""
