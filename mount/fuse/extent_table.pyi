"""The known part of a file's extents, for the lane."""

from scoutfs.files.inode_item import InodeItem

class ExtentTable:
    """Map from the blocks of a file to those of the device.  A change or a lookup takes logarithmic time.

    inode: the file's current inode
    generation: that of the cluster lock under which the table is right; None once it is withdrawn
    serial: a number whose change voids the reads in flight
    overwritten_in: the `Transaction.period` of an overwrite, if that was the last change of the inode
    count: number of runs, which are extents and holes
    """

    inode: InodeItem
    generation: int | None
    serial: int
    overwritten_in: object
    count: int

    def __init__(self, inode: InodeItem, generation: int) -> None: ...
    def pieces(self, start: int, end: int) -> list[tuple[int, int]] | None:
        """Return the blocks in the range [start, end) like `ExtentMap.pieces`, or None if any is unknown."""

    def knows(self, block: int) -> bool:
        """Return True if a block is part of a run."""

    def put(self, start: int, end: int, blkno: int | None) -> bool:
        """Map the blocks in the range [start, end).  Return True if any of them has lost its device block.

        blkno: first block on the device; 0 if they read as zeros, and None to make them unknown
        """
