"""Messages for findings in inodes, directories, attributes and extents."""

from collections.abc import Mapping

from scoutfs.fsck.text import FindingText, error, note

MESSAGES: Mapping[str, FindingText] = frozendict(
    {
        # Inodes
        "root-missing": error(
            "the root directory, inode 1, does not exist or is not a directory",
            "The volume cannot be mounted.",
        ),
        "inode-missing": error(
            "the inode does not exist, but has {what}",
            "Opening its names fails with EIO; its contents are unreachable.",
        ),
        "inode-field": error(
            "{field} is {value}, which is invalid",
            "Programs see wrong values, or the inode cannot be read.",
        ),
        "inode-nlink": error(
            "nlink is {stored}, expected {expected}",
            "The inode may be deleted while names still refer to it, or may never be deleted.",
        ),
        "inode-unnamed": error(
            "nlink is {nlink}, but no directory entry refers to the inode",
            "The file is unreachable; its space is lost unless the file is linked again.",
        ),
        "inode-unfinished": note(
            "the inode has no name, no contents and no index entry",
            "The kernel module leaves such an inode behind when a create loses a race with another node. No file is"
            " lost.",
        ),
        "inode-size": error(
            "size is {stored}, expected {expected}",
            "rmdir may refuse an empty directory, or remove one that has entries; a symbolic link may be unreadable.",
        ),
        "inode-blocks": error(
            "{field} is {stored}, but its extents have {expected}",
            "du shows a wrong number, and archive agents release or stage the wrong files.",
        ),
        "inode-next-pos": error(
            "next_readdir_pos is {next_pos}, but an entry is at position {pos}",
            "A new entry will replace an existing one.",
        ),
        "inode-next-xattr": error(
            "next_xattr_id is {next_id}, but an attribute has the id {id}",
            "A new attribute will replace an existing one.",
        ),
        "inode-wrong-items": error(
            "the inode is a {type}, but has {what}",
            "The inode had another type before, or items of another inode were written to it.",
        ),
        "index-missing": error(
            "the {index} index lacks the inode at seq {seq}",
            "Index scans miss the file, and so do the archive agents that rely on them.",
        ),
        "index-stale": error(
            "the {index} index has a stale entry for the inode at seq {seq}",
            "Index scans list a file twice, or a file that does not exist.",
        ),
        "orphan-missing": error(
            "nlink is 0, but the inode is not recorded as an orphan",
            "The inode is never deleted: its space is lost.",
        ),
        "orphan-stale": error(
            "the inode is recorded as an orphan, but {problem}",
            "Nodes keep trying to delete the inode.",
        ),
        "orphan": note(
            "the inode is unlinked and not yet deleted",
            "It was open when its last name was removed. A node deletes it later.",
        ),
        "truncate-pending": note(
            "a truncate was interrupted",
            "The next write or truncate completes it; readers see the correct contents.",
        ),
        "contents-behind-end": note(
            "the size covers {blocks} blocks, but there is data up to block {last}",
            "A write that failed half-way leaves such data. If no write failed, the size is wrong and hides data.",
        ),
        "files-unchecked": note(
            "the comparison of {what} was skipped, because items of files could not be read",
            "Anything missing there is a consequence of the damage reported above.",
        ),
        # Directories
        "entry-hash": error(
            "the key of the entry {name} has the hash {stored:016x}, but its name has {expected:016x}",
            "The name is listed, but cannot be opened.",
        ),
        "entry-key": error(
            "the entry {name}: {problem}",
            "The entry cannot be removed, or is found in the wrong place.",
        ),
        "entry-copies": error(
            "the entry {name}, position {pos}, {problem}",
            "The name is listed but cannot be opened, is missing from listings, or the path of the file cannot be"
            " found.",
        ),
        "entry-twice": error(
            "the name {name} exists twice",
            "One of the two files cannot be reached.",
        ),
        "entry-type": error(
            "the entry {name} in directory {dir} has the type {stored}, but the inode has {expected}",
            "Listings show the wrong type.",
        ),
        "directory-parents": error(
            "the directory has {count} names, only one is allowed",
            "The directory is in several places of the tree; .. leads to one of them.",
        ),
        "directory-unreachable": error(
            "the directory is its own ancestor: its parents lead from directory {parent} back to it, not to the root",
            "Everything below the directory is unreachable.",
        ),
        # Symbolic links, attributes, extents, other items
        "symlink": error(
            "the target cannot be read: {problem}",
            "Following the link fails with EIO.",
        ),
        "symlink-zero": error(
            "the target {target} contains a zero byte",
            "The target ends at that byte for the kernel: the link leads to the wrong place.",
        ),
        "xattr-parts": error(
            "attribute {name}: {problem}",
            "Reading the attribute fails with EIO, and so may reading others with the same hash.",
        ),
        "xattr-name": error(
            "{name} is not a valid attribute name",
            "Listings show the name, or parts of it, but the attribute can be neither read nor removed.",
        ),
        "xattr-acl": error(
            "the access control list {name} cannot be read: {problem}",
            "Only root can use the inode, and nothing can be created in the directory. setfattr -x removes the list.",
        ),
        "xattr-hash": error(
            "the key of attribute {name} has the hash {stored:#010x}, but its name has {expected:#010x}",
            "The attribute is listed but cannot be read.",
        ),
        "xattr-twice": error(
            "attribute {name} exists twice",
            "One of the two can be neither read nor removed.",
        ),
        "xattr-tag": error(
            "attribute {name}: {problem}",
            "The attribute is missing from the totals and indexes that its name selects.",
        ),
        "total-wrong": error(
            "the total differs from the sum of the attributes by {total:+d}, and the count by {count:+d}",
            "scoutfs read-xattr-totals shows wrong values, and quotas wrongly allow or refuse operations.",
        ),
        "indx-missing": error(
            "the attribute index lacks {entry}",
            "scoutfs read-xattr-index does not show the inode.",
        ),
        "indx-stale": error(
            "the attribute index has {entry}, but the attribute does not exist",
            "scoutfs read-xattr-index shows an inode that should not be there.",
        ),
        "extent-range": error(
            "the extent {extent} is invalid: {problem}",
            "Reading the file fails with EIO.",
        ),
        "extent-overlap": error(
            "the extents {extent} and {other} overlap",
            "A read returns the data of one extent or of the other.",
        ),
        "extent-flags": error(
            "the extent {extent} has the flags {flags:#x} {problem}",
            "Reading the file fails with EIO, or blocks on data that never arrives.",
        ),
        "quota-rule": error(
            "{key}: {problem}",
            "Quota checks fail with EIO: no user can write.",
        ),
    }
)
