"""Commands that read the files of a volume, which need not be mounted."""
