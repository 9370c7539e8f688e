"""Real nodes on simulated hosts, in virtual time and from one seed.  CONTRIBUTING.md explains how to use them.

| module | simulates |
|---|---|
| `scheduler` | time, processes, threads and locks |
| `descriptors`, `network` | descriptors, sockets and the switch between the hosts |
| `storage` | shared devices with a volatile cache and persistent reservations |
| `linux`, `system_calls` | the FUSE connection, Linux's caches, and the calls of programs |
| `machine`, `host` | one host with its /proc, and the `Host` that its mount process gets |
| `stdlib` | the standard library's clocks, threads, sockets and random numbers, in terms of the above |
| `libc`, `descriptor_calls` | the file calls of unchanged programs, in terms of `system_calls` |
| `commands` | the real `scoutfs archive`, `scoutfs quota` and `fsck.scoutfs`, and the archive service |
| `inside` | nothing: it runs code of a test in the event loop of a real node or server |
| `world` | the cluster, with the faults and the commands of an administrator |

`steps` has the steps and checks that scenarios share, and `writers` has programs that run beside them.
`operations` changes files below FUSE, through `inside`.  `clients` has steps for clients of a read-only leader.

`search` runs random programs, faults and commands, and `model` judges them by docs/guarantees.md.
`delays` judges how long their calls wait.
`archive_search` adds the archiver and a quota.  `daemon_search` fences without reservations, also under a leader like
the kernel module.  `search_kinds` assigns these to the seeds.
"""
