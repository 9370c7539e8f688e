"""Checker of coherence: seeded changes and reads through several mounts, compared with a model.

The checker itself never touches a mount.  Worker processes make the system calls, so that a signal or a call that does
not return is a finding like a wrong byte.  Some files are changed in every way that Linux offers.  The others are
*bystanders*: nothing changes them, but they are created together with the changed files, and so share their locks.

* Sequential mode: one call runs at a time, through any mount.  Every result must equal the model.
* Concurrent mode: one mount makes changes while the others read.  A result must fit the states that the file had
  between the start and the end of the call.  A bystander has only one state, so its check is still exact.

`ways` has the system calls, `model` and `directories` the expected results, `checker` the choice of steps, and `worker`
the processes.
`python -m tests.conformance.coherence --help` shows how to run it on any filesystem.
"""
