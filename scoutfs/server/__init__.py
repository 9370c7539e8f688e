"""The metadata server, which runs on the node that is the quorum leader."""
