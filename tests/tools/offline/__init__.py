"""Tests of `scoutfs.tools.offline`."""
