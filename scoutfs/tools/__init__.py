"""The subcommands of `scoutfs`, the standalone tools, and the helpers that they share."""
