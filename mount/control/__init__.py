"""Control of a running node: its state, options and counters as files in `.scoutfs`, and the socket for commands."""
