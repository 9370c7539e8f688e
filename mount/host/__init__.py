"""The mount process's interfaces to the operating system: mount(2), daemonizing, credentials, signals and utab."""
