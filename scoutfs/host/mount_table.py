"""This host's mount table, as read from /proc/self/mountinfo; see proc(5)."""

import os
import re
from dataclasses import dataclass
from pathlib import Path

PATH = Path("/proc/self/mountinfo")
RECORDED = Path("/run/mount/utab")
"""The file in which mount(8) records options that the kernel does not keep, such as those of FUSE mounts."""

FUSE_TYPES = ("fuseblk.scoutfs", "fuse.scoutfs")
"""The filesystem types of our mounts. sync(2) is passed on only for fuseblk; see `scoutfs.mount.host.fuseblk`."""


@dataclass(frozen=True, slots=True)
class MountEntry:
    """One entry of the mount table.

    device: "MAJOR:MINOR"
    root: directory of the filesystem that is visible at `target`
    target: mount point
    options: options of the filesystem, the same for all its mount points
    parent_id: ID of the mount that contains `target`, or that this one covers
    is_noatime: this mount point has the flag `noatime`
    """

    mount_id: int
    device: str
    root: str
    target: str
    type: str
    source: str
    options: str = ""
    parent_id: int = 0
    is_noatime: bool = False

    @property
    def is_scoutfs(self) -> bool:
        """True if this is a user-space ScoutFS mount."""
        return self.type in FUSE_TYPES

    @property
    def is_read_only(self) -> bool:
        """True if the whole filesystem is read-only, as opposed to only this bind mount of it."""
        return "ro" in self.options.split(",")


def mount_table(text: str | None = None) -> list[MountEntry]:
    """Return the mounts in this process's namespace, oldest first.  Raises OSError.

    text: contents of a mountinfo file to parse instead
    """
    if text is None:
        text = os.fsdecode(PATH.read_bytes())
    entries = []
    # Do not use splitlines(), because directory names may contain a carriage return or U+2028.
    for line in text.split("\n"):
        if line:
            left, _, right = line.partition(" - ")
            fields = left.split(" ")
            kind, source, *options = right.split(" ")
            root, target = map(unescaped, fields[3:5])
            mount_id, parent_id = map(int, fields[:2])
            given = options[0] if options else ""
            is_noatime = "noatime" in fields[5].split(",")
            source = unescaped(source)
            entries.append(MountEntry(mount_id, fields[2], root, target, kind, source, given, parent_id, is_noatime))
    return entries


def mounted_at(target: str, table: list[MountEntry] | None = None) -> MountEntry | None:
    """Return the topmost mount at the absolute path `target`, None if there is none."""
    entries = mount_table() if table is None else table
    stack = [entry for entry in entries if entry.target == target]
    # The order of the table is not enough, because an older mount can be moved onto a newer one.
    covered = {entry.parent_id for entry in stack if entry.parent_id != entry.mount_id}
    return next((entry for entry in reversed(stack) if entry.mount_id not in covered), None)


def mount_of(path: str, table: list[MountEntry]) -> MountEntry | None:
    """Return the mount that contains the absolute path `path`, or None if there is none in `table`."""
    best: MountEntry | None = None
    for mount in table:
        if is_below(path, mount.target) and (best is None or len(mount.target) >= len(best.target)):
            best = mount
    return None if best is None else mounted_at(best.target, table)


def cover_of(mount: MountEntry, table: list[MountEntry]) -> MountEntry | None:
    """Return the outermost mount that hides the mount point of `mount`, or None if its path leads to it."""
    by_id = {entry.mount_id: entry for entry in table}
    way = {}  # {mount ID: the path that is looked up in that mount}, from `mount` up to the root
    step: MountEntry | None = mount
    path = mount.target
    while step is not None and step.mount_id not in way:
        way[step.mount_id] = path
        path = step.target
        step = by_id.get(step.parent_id)
    # A mount on / hides nothing, because lookups begin below it.
    others = (entry for entry in table if entry.parent_id in way and entry.mount_id not in way and entry.target != "/")
    covers = (entry for entry in others if is_below(way[entry.parent_id], entry.target))
    return min(covers, key=lambda entry: len(entry.target), default=None)


def is_below(path: str, directory: str) -> bool:
    """Return True if an absolute path is `directory` or lies below it."""
    return f"{path}/".startswith(f"{directory.rstrip('/')}/")


def recorded_options() -> dict[str, str]:
    """Return the options recorded in utab, by mount point.  The result is empty if the file cannot be read."""
    try:
        text = os.fsdecode(RECORDED.read_bytes())
    except OSError:
        return {}
    lines = (dict(field.partition("=")[::2] for field in line.split(" ")) for line in text.split("\n"))
    return {unescaped(line["TARGET"]): line["OPTS"] for line in lines if "TARGET" in line and "OPTS" in line}


def metadata_path(options: str) -> str:
    """Return the value of `metadev_path` in a string of mount options, or an empty string if it is absent."""
    return path_option(options, "metadev_path")


def path_option(options: str, name: str) -> str:
    """Return the path that the option `name` has in a string of mount options, or an empty string if it is absent."""
    found = re.search(rf'(?:^|,){name}=(?:"([^"]*)"|([^,]*))', options)
    return "" if found is None else unescaped(found[1] or found[2] or "")


def unescaped(field: str) -> str:
    """Undo the octal escapes of the mount table."""
    if "\\" not in field:
        return field
    for code in ("\\040", "\\011", "\\012", "\\043"):
        field = field.replace(code, chr(int(code[1:], 8)))
    return field.replace("\\134", "\\")
