"""Types of the compiled module `item_map.pyx`: those of its reference."""

from scoutfs.client.volume.changed_items import ChangedItems

__all__ = ["ChangedItems"]
