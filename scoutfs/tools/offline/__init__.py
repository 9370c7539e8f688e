"""Commands that create a volume, or modify one that is not mounted."""
