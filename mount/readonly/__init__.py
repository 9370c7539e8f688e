"""Read-only access to a volume, for the mount options `ro` and `norecovery`."""
