"""Control of a running mount: its state, options and counters as files in `.scoutfs`, and the socket for commands."""
