"""Fast path: compiled handlers for the most frequent requests.

A create takes 220 calls through 29 modules of Python.  The modules here answer it in one compiled function, in a fifth
of the time.  They are written in Cython, like the dispatcher, which calls them first.

* The general code in Python is the reference, and handles all requests that the fast path does not.  The tests send the
  same random requests to both, and compare replies, items and cached state.
* The fast path handles a request only if no lock is missing, its btree blocks are cached or read within milliseconds,
  and no rare rule applies, such as quotas or access control lists.  Otherwise it returns None, and has changed nothing.
* It uses the objects of the general code, private attributes included.  A change of their classes that it does not
  follow fails the comparison.

`format/layout.pxd` has the structures of keys and items.  `trees.pyx` reads btrees, with missing blocks from
`quick_reads.py`.  `items.pyx` reads and changes items under cluster locks, `replies.pyx` builds replies and records
what the kernel caches, and `requests.pyx` has the handlers.
"""
