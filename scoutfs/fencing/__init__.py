"""Fencing: proof that a node is dead, requests to fence one that may be alive, and the rules for leases.

The server gives a lost node's locks and blocks to other nodes only once it can do no more I/O (spec 02 §6).  There are
two ways to be sure of that:

* The node's host proves that its processes have exited (`registration`).  Nothing else is needed.
* The node is fenced (`requests`), either through the devices (`storage.reservations`) or by the fence daemon, and its
  lease has expired (`leases`).  The lease stops reads and new writes; the fence stops writes already in flight.

`scoutfs.server.fencing` decides which nodes to fence.  The assumptions are listed in docs/guarantees.md.
"""
