"""A cluster's shared keys: the volume's key, key files, TLS for connections, and authentication tags for datagrams."""
