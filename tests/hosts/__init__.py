"""Scenarios on hosts with kernels of their own; `make test-hosts` runs them."""
