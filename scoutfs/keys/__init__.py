"""A cluster's shared keys: key files, TLS for connections, and authentication tags for datagrams."""
