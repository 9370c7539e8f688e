"""The `mount.scoutfs` and `umount.scoutfs` commands: argument parsing, remounting and exit statuses."""
