"""Command-line tools: families of commands, single commands, and what all of them share."""
