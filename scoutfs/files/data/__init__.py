"""File data: extents, reading, writing, truncation, zeroing, archiving (spec 06 §5).

The modules:

    extents, extent_map   reading extents, and a cache of them for repeated reads
    extent_changes        changes to extents, and to the block counts of their inode
    unwritten             the count of preallocated blocks
    allocation            which blocks a write gets
    writing               writes and fallocate
    truncate, zeroing     changes of the size, hole punching and range zeroing
    backing               temporary blocks for holes
    archive               release and stage
    move_blocks           moving blocks between files
"""
