"""The server's side of fencing: removing earlier leaders and absent or blocking nodes, and granting leases."""
