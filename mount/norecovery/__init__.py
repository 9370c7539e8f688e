"""File access for the mount option `norecovery`, which joins no cluster and writes nothing."""
