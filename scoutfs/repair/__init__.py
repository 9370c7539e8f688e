"""Repair of a volume: its metadata is rebuilt from every item that can be read, and one super block makes that count.

doubts              inodes that a repair cannot vouch for, and the files of its report
surviving           readable items of files, also from leaves below damaged blocks
table               numbers that belong to inodes
inodes, attributes  items of each inode
entries             directory entries and their three copies, lost+found
extents             owners of data blocks
archived            files whose lost data is in an archive
new_blocks, tree, free_space
                    new blocks, trees and lists of free blocks
rebuild             all of this, in order
small_blocks        quorum blocks, super blocks
erased              devices whose start was overwritten
transaction         writes in place, and how to take them back
repair              choice of repairs, and the check of their result
"""
