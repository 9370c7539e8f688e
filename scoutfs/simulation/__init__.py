"""Deterministic simulation of elections and fencing in one thread; the seed determines every run."""
