"""Mutation tests: remove one safety rule at a time, and check that its test fails.  `make mutants` runs them."""
