"""The FUSE face: options, the mount helper, request handlers, the `.scoutfs` control directory."""
