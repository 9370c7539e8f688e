"""Socket protocol for the original's ioctls (spec 06 §6, §11.3)."""
