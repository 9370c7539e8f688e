"""The FUSE protocol layer: requests, replies, dispatching, notifications and the handler interfaces."""
