"""Functions that damage real volumes; `DAMAGE` lists them by name."""

from tests.fsck.damage import blocks, files, space
from tests.fsck.damage.registry import DAMAGE

__all__ = ["DAMAGE", "blocks", "files", "space"]
