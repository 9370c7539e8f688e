"""The FUSE front end: options, the mount helper, request handlers, and the `.scoutfs` control directory."""
