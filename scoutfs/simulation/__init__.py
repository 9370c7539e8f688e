"""A deterministic, single-threaded simulator for elections and fencing.  A seed determines the whole run."""
