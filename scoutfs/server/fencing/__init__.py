"""Fencing by a server: of earlier leaders, of mounts that are absent or hold others up, and the leases it grants."""
