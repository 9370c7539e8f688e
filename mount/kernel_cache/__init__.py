"""Coherency of the kernel's caches with cluster locks: inodes, pages, file sizes, dentries, listings.

Comments cite the sections of docs/internals/kernel-caches.md by number, as in "kernel-caches §6".

The package maintains these invariants:

* The kernel caches pages, attributes and listings only while this node holds their lock (the steps below).
* A directory has no valid attributes while it may contain a wrong dentry, so no path walk uses one (`name_checks`).
* The kernel has the correct size of a file when an OPEN, or the GETATTR of an open file, is answered.  Its size never
  covers the padding of a cached page, and no cached page holds data past its size (`kernel_size`).
* Pages that a mapping can modify are cached only under a write lock (`pages`).
* No cached page is older than a write that has returned (`stale_ranges`).
* The node never waits for an invalidation that is blocked by a request waiting for offline data (`pages`).

One cluster lock covers 1024 inodes.  While this node holds it at least for reading, the kernel may cache anything that
it covers.  Replies carry a long timeout (`inodes.KEPT`), and the node invalidates each cache with a notification:

    cache                 notification                      blocks on
    attributes, ACLs      INVAL_INODE, attributes only      nothing
    pages of files        INVAL_INODE of a byte range       page locks; dirty pages are written back first
    directory listings    INVAL_INODE of the directory      page locks: the kernel stores a listing in pages
    dentries              INVAL_ENTRY to expire one         requests that hold the inode lock of the directory
    unused inodes         PRUNE                             write-back of dirty pages

The server revokes a lock when another node needs it.  This node then takes these steps, in order:

1. Lower the mode, and wait until no local request holds the lock in an incompatible mode.
2. Invalidate the pages (`PageCacheInvalidator.give_up`).  Dirty mapped pages come back as WRITE requests.
   Then end the block loans for these pages (`handlers.backed_pages`).
3. Invalidate the listings and the attributes.
4. Commit the open transaction or pack a parcel, drop the cached items, and respond to the server.
5. In the background, expire suspect dentries, prune unused inodes, and repeat notifications that may have been early.

After a downgrade from WRITE to READ, the kernel's caches stay valid, with one exception.  Step 2 still applies to files
that are open for reading and writing, because a store to a mapped page sends no request.

The danger is a deadlock.  The kernel keeps pages locked while a READ or WRITE of them is pending, and keeps a directory
locked while a LOOKUP or CREATE in it is pending.  Such a request may need the lock that is being revoked.  The request
then waits for the server, the server for our response, our response for the notification, and the notification for the
request.  Two rules break this cycle:

* Dentries: they outlive the lock, and only the next use of their directory waits for the wrong ones to expire.
* Pages: the byte ranges of pending READs are skipped, since those pages hold no data yet.  A write whose pages block
  the invalidation runs under the old mode, which stays valid until the server has our response.

FUSE does not acknowledge replies, and a notification has no effect on a dentry, listing or new inode whose reply the
kernel has not processed yet.  So these notifications are repeated (`follow_ups`).  In addition, a recently revoked lock
counts as contended, and such replies are not cacheable under it.  Pages and sizes rely on neither measure.

Request handlers never assign the fields of this package.  Each kind of reply is reported through one method of a
*door*, which applies the rules in their order.  Take the GETATTR of a file that another node has extended:

1. That node needed the lock for its write, so this one has invalidated the file's pages and attributes.  That is why
   the kernel asks.
2. `Replies.getattr` reads the inode.  The lock is missing, so the request waits for it, and the read is repeated.
3. If the file is closed here, the reply carries the new size, and is cacheable for as long as the lock stays.
4. If it is open, a reply must not change the size: the kernel would clear cached pages behind the back of readers and
   writers (rule exact_attributes).  `FileSizes.give` asks `KernelSize.action` for the next step until the answer is
   safe.  Here that step is *growth*, a notification that raises the size and clears nothing.
5. An invalidation just before the reply makes the kernel pass these attributes to the program without caching them.

The modules:

    replies              the door for replies about names and attributes
    handles, writes      the doors for an open file and its READs, and for a WRITE
    inodes               lookup counts, timeouts, and steps 2 and 3 of a revocation
    inode_state          state of one inode and its pages
    own_calls            the node's system calls on its own mount, and the table of their threads
    pages, dentries, listings
                         one kernel cache each
    name_checks          expiry of the dentries that another node has made wrong
    forced_lookups       removal of wrong dentries while their expiry is blocked
    entries              the entries for a listing, and which of them need attributes
    directories          entries of directories that are listed repeatedly
    stale_ranges         cached pages that direct I/O has made stale
    bulk_write_back      write-back of dirty pages in large requests
    size_rules           the named rules for file sizes
    kernel_size          decisions about file sizes
    file_size            threads and waits that carry out these decisions
    growth               announcements of new sizes to other nodes
    directory_modes      delivery of a directory's new mode and owner if Linux has ignored a reply
    notifier             notices to the other nodes that have an inode cached
    owners               delivery of a new owner or group to their kernels
    birth_times          replacement of birth times that have changed
    follow_ups           repeated and deferred notifications
    pruning              eviction of unused inodes, which would keep other nodes from deleting files
    moved_directories    dentries of directories that another node has moved or renamed
    directory_guard      the node's own flock(2) lock on a directory
    removed_directories  dentries of directories that another node has removed
    directory_names      names that keep submounts attached during a fence
"""
