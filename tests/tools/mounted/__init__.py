"""Tests of `scoutfs.tools.mounted`."""
