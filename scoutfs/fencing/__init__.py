"""Fencing of mounts: proof that a mount is dead, requests to fence one that may be alive, and the rule of leases.

A server gives the locks and blocks of a lost mount to others only when that mount can do no more I/O (spec 02 §6):

* Its host proves that its processes have ended (`registration`).  Nothing else is needed then.
* Otherwise it is fenced (`requests`), by the devices (`reservation_rules`) or by the fence daemon, and its lease has
  run out (`leases`).  The lease stops reads and new writes.  The fence stops a write that was already on its way.

`scoutfs.server.fencing` decides which mounts to fence.  docs/guarantees.md has the assumptions.
"""
