"""Client side of a node: its connection to the server, its locks and transactions, and its background work."""
