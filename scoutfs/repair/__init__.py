"""Repair of a volume, by rebuilding its metadata from all readable items and committing it with one superblock write.

The modules:

    policy              classification of the errors that fsck finds
    suspect_inodes      inodes that may be outdated or incomplete, and the list of affected files
    surviving           all readable filesystem items, including those in leaves below corrupt blocks
    lost_logs           intent logs whose place was recorded in a lost block
    output              the items of the new tree
    table               per-inode counters
    inodes, attributes  repair of each inode's items
    entries             directory entries and their three copies, lost+found
    extents             owners of data blocks
    archived            files whose lost data can be recalled from an archive
    new_blocks, tree, free_space
                        new blocks, trees and lists of free blocks
    rebuild             the driver for the modules above
    small_blocks        quorum blocks, superblocks
    erased              devices whose start was overwritten
    transaction         in-place writes, and the undo file
    repair              selection of the repairs, and verification of the result
"""
