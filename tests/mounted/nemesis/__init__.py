"""The nemesis: seeded faults on separate hosts under load, with checks of safety, liveness and status.

`plan` draws the faults, `run` applies them and does what an administrator does, `blame` decides which fences and
errors are legitimate, and `reports` checks the status.  `load` is the interface to what the hosts do meanwhile: by
default each runs `worker`, and `ledger` checks the files.  `tests.apps` has other loads.
"""
