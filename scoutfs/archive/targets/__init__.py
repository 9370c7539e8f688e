"""Targets, the storage that holds an archive, and the packs in which copies are stored there."""
