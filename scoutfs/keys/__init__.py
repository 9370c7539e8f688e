"""Shared keys of a cluster: key files, TLS for connections, tags for datagrams."""
