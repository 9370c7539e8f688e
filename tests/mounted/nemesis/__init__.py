"""The nemesis: seeded faults on separate hosts under load, with checks of safety, liveness and status.

`plan` draws the faults, `run` applies them and does what an administrator does, `worker` is the load of a host,
`ledger` checks the files, `blame` decides which fences and errors are legitimate, and `reports` checks the status.
"""
