"""Commands that make a volume, or change one that is not mounted."""
