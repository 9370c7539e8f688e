"""A node's part in its cluster: its quorum slot and role, shared keys, reservation key, and fencing while it leaves."""
