"""File data: extents, reading, writing, truncation, zeroing, archiving (spec 06 §5)."""
