"""The FUSE protocol: requests, replies and their dispatch, notifications, and the interfaces of handlers."""
