"""Socket protocol for the original's ioctls, for which pyfuse3 has no handler (spec 06 §6, §11.3)."""
