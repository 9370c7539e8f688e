"""Coherency of the kernel's caches with cluster locks: inodes, pages, file sizes, dentries, listings (spec 05 §10).

The invariants, and what keeps each:

* The kernel has pages, attributes, dentries and listings only while this mount holds their lock: the steps below.
* It has the size of the file when OPEN, or GETATTR of an open file, is answered.  Its size never covers the padding of
  a cached page, and no cached page has data past it (`kernel_size`).
* It has pages that a mapping can change only under the lock for writing (`pages`).
* No page is older than a write that has returned (`stale_ranges`).
* No invalidation that the mount waits for blocks on a request that waits for the archive (`pages`).

One cluster lock covers 1024 inodes.  While this mount holds the lock for reading, the kernel may cache whatever it
covers.  The end of validity is a notification.  Replies carry a long timeout (`inodes.KEPT`), except for dentries
(`inodes.DENTRY_LEASE`):

    cache                 notification                      blocks on
    attributes, ACLs      INVAL_INODE, attributes only      nothing
    pages of files        INVAL_INODE of a byte range       page locks; dirty pages are written back first
    directory listings    INVAL_INODE of the directory      page locks: the kernel stores a listing in pages
    dentries              INVAL_ENTRY to expire one         requests that hold the inode lock of the directory
    unused inodes         PRUNE                             write-back of dirty pages

The server revokes a lock when another mount needs it.  The steps, in this order:

1. Expire the dentries (`KernelInodeCache.forget_names`) while the lock still serves requests, also during its tenure.
2. Lower the mode and wait until no local request holds the lock in an incompatible mode.
3. Invalidate the pages (`PageCacheInvalidator.give_up`).  Dirty pages of mappings return as WRITE requests.
   Then end the loans of blocks for these pages (`readwrite.backed_pages`).
4. Mark the dentries that are left as overdue, and invalidate the attributes.
5. Commit the open transaction, drop the cached items, and answer the server.
6. In the background: prune unused inodes, and repeat notifications that may have arrived too early.

For a downgrade from WRITE to READ only step 3 is due, and only for files that are open for reading and writing: a store
to a mapped page sends no request.

The order and two rules avoid deadlocks.  The kernel keeps pages locked while a READ or a WRITE of them is pending, and
it keeps the inode lock of a directory while a LOOKUP or a CREATE in it is pending.  Such a request may need the revoked
lock again.  Then the request waits for the server, the server waits for our answer, our answer waits for the
notification, and the notification waits for the request.

* Dentries: step 1 runs before the mode is lowered, so that pending requests can finish.  Some cannot: a CREATE may need
  the lock for writing while the mount holds it for reading.  Then the lock is released all the same.  The directory
  gets no attributes while it has overdue dentries, and without attributes the kernel uses none of them
  (`KernelInodeCache.wait_for_dentries`).
* Pages: byte ranges of pending READs are left out, since these pages hold no data yet.  A write whose pages block an
  invalidation runs under the old mode: this is legal until the server has our answer.

FUSE does not acknowledge replies, and a notification has no effect on a dentry, a listing or a new inode that the
kernel has yet to take from a reply.  Therefore these notifications are repeated (`follow_ups`), and a lock that
was revoked recently counts as contended: such replies under it carry no timeout.  Pages and sizes depend on neither.

Handlers report events to this package, and assign none of its fields.  `inodes` is the entry point, with the lookup
counts and steps 1 to 4; `inode_state` has the state of one inode; `pages`, `dentries` and `listings` have one cache
each; `directories` has the entries of directories that are listed repeatedly; `stale_ranges` tracks direct I/O past
cached pages; `kernel_size` decides about sizes, `file_size` takes its steps, and `growth` tells other mounts; `pruning`
makes the kernel drop unused inodes, which would keep other mounts from deleting files; `moved_directories` makes it
follow their renames; `directory_names` keeps the mounts below directories through a fence; `bulk_write_back` makes the
kernel send dirty pages in large requests.
"""
