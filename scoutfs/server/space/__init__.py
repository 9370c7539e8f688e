"""The order in which nodes get free data blocks on a full volume with an archive."""
