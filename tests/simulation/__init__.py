"""The election simulator: real election state machines on simulated hosts, in virtual time.

`make simulate` runs it from a seed or a transcript.  Start reading at `cluster`, `member` and `invariants`.
"""
