"""Host services: paths, mount table, Unix sockets, standard streams, waits, worker threads, external sort, quoting."""
