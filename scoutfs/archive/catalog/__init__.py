"""The catalog, which lists all archived files on the target: its format, and the ways to write and read it."""
