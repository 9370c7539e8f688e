"""Commands that search the indexes of a volume, which need not be mounted."""
