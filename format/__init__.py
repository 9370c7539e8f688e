"""Codecs for the on-disk and network formats of ScoutFS.

Pure: no I/O, clocks or logging.  Every structure is declared once with `construct`, under its name in the
specification, and every module cites the section that it implements.  All integers are little-endian and unsigned
unless a docstring says otherwise.

To *seal* a block is to pad it to its full size and fill in its checksum.  An argument called `what` describes the data
being decoded, and is used only in error messages.

Invalid input from a disk or a socket raises only `block.FormatError` and its subclasses.

The modules:

    superblock, quorum              the superblock, its quorum slots, and the block of each slot
    tears                           superblocks that a power cut has torn
    generation, mark                our extensions of the superblock and of a quorum block
    backup                          the second copy of the start of the metadata device
    key_record, label               the volume's key and its label
    confirmations, fence_records    records of dead and fenced nodes
    twins                           blocks that reveal two hosts with one name or address

    block                           block sizes, types, header and references; sealing and verification; errors
    btree, btree_check              B-tree roots, blocks and items; the full check of a block
    btree_build, btree_columns      encoder and fast decoder for these blocks
    block_codec                     both of them, compiled
    alloc, srch, logs, intent_log   allocators, search files, log trees and intent logs

    keys                            item keys and their order
    inode, dirent, xattr, acl, extent, quota
                                    item values
    parts                           values that are longer than one item

    message                         UDP messages for elections
    net, payloads                   TCP messages to and from the server
    faults, file_locks, load, members, notices, parcels, recalls, space, uses
                                    payloads of our extensions
    ioctl                           request numbers and arguments of ioctl(2)

    checksum, hashes                basic functions
    timespec, bitmap                small shared structures
    fixed                           a fast codec for structures of fixed size
"""
