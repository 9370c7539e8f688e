"""Real applications with their default settings, on separate hosts under the nemesis: `make test-apps`.

Each application is a module with a subclass of `application.Application`, and has an entry in `catalog`.  `worker` runs
it on a host, `load` connects the workers to the nemesis, and `run` chooses the faults.  `fenced` is a second run for
each application, in which a program is idle inside a transaction while its host is fenced.
"""
