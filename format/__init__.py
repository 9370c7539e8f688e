"""Codecs for the on-disk and network formats of ScoutFS.

Pure: no I/O, clocks or logging.  Every structure is declared once with `construct`, under its name in the
specification, and every module cites the section that it implements.  All integers are little-endian and unsigned
unless a docstring says otherwise.

To *seal* a block is to pad it to its full size and fill in its checksum.  An argument called `what` describes the data
being decoded, and is used only in error messages.

  checksum, hashes, keys      basic functions, and the order of keys
  block                       block sizes, types, header and references; sealing and verification; errors
  superblock, quorum, backup  4 KiB blocks
  generation, mark            our extensions of the superblock and of a quorum block
  btree, alloc, srch, logs    64 KiB blocks and their roots; `btree_check` is for checkers and tests
  inode, dirent, xattr, extent, quota
                              item values; `parts` splits values that are longer than one item
  message, net, payloads      UDP messages for elections, TCP messages to and from the server
  timespec, bitmap            small shared structures

Invalid input from a disk or a socket raises only `block.FormatError` and its subclasses.
"""
