"""The parts of ScoutFS that do not depend on FUSE: volumes, elections, servers, clients and tools.

Imports go in one direction: `mount` -> `scoutfs` -> `format`.  The `__init__` of each package describes its purpose.
"""
