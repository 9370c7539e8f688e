"""The table of all `scoutfs` commands, and the two help texts that list them.  Pure.

To add a command, write a module in `scoutfs.tools` that has the command's name and a function `main(argv) -> int`,
and give it a row in `GROUPS`.  This module imports none of them, so that `scoutfs --help` is fast.
"""

from collections.abc import Mapping
from typing import NamedTuple


class Subcommand(NamedTuple):
    """Definition of a command.

    module: name of its module within `scoutfs.tools`
    summary: one line of help
    devices: replacement for the words `-m META DATA`, in the form that the command's parser takes; empty if the
        command parses these words itself, or takes no devices
    is_ambiguous: -m may have another meaning for the command, so those words are replaced only if they look like paths
    may_block: the command may block in a request to a mount, and has nothing to clean up if Ctrl-C kills it
    """

    module: str
    summary: str
    devices: str = ""
    is_ambiguous: bool = False
    may_block: bool = False

    @property
    def name(self) -> str:
        """Name on the command line: the last part of the module's name, with hyphens."""
        return self.module.rpartition(".")[2].replace("_", "-")


GROUPS: Mapping[str, tuple[Subcommand, ...]] = frozendict(
    {
        "Create and change volumes": (
            Subcommand("offline.mkfs", "create a volume on one or two devices"),
            Subcommand("label", "print the label and the UUID of the volume on a device"),
            Subcommand("key", "rotate the key that authenticates nodes, or manage a key file"),
            Subcommand("mounted.resize_devices", "grow a mounted volume", may_block=True),
            Subcommand(
                "offline.trim",
                "discard the free blocks of an unmounted volume, so that images shrink",
                devices="META DATA",
                is_ambiguous=True,
            ),
            Subcommand(
                "member",
                "list, add, remove or replace the members of a mounted volume; choose the leader",
                devices="-p META",
                is_ambiguous=True,
            ),
            Subcommand("offline.change_quorum_config", "replace all quorum slots of a volume", devices="META"),
            Subcommand(
                "offline.check_fencing",
                "test from two hosts whether devices support fencing by persistent reservations",
                devices="META DATA",
            ),
        ),
        "Reconfigure an unmounted volume": (
            Subcommand(
                "offline.change_format_version",
                "upgrade the format version of an unmounted volume",
                devices="META DATA",
            ),
            Subcommand(
                "offline.change_fencing",
                "switch an unmounted volume between persistent reservations and the fence daemon",
                devices="META DATA",
            ),
            Subcommand(
                "offline.change_kernel_hosts",
                "record whether hosts running the kernel module share a volume",
                devices="META",
            ),
            Subcommand(
                "offline.change_intent_log",
                "turn the intent log of an unmounted volume on or off, for a faster fsync",
                devices="META",
            ),
            Subcommand(
                "offline.prepare_empty_data_device",
                "replace the data device of a volume whose files have no data on it",
                devices="META DATA",
            ),
        ),
        "Watch a cluster": (
            Subcommand(
                "status",
                "show the leader, missing members, blocked requests and problems; also a Nagios plugin",
                devices="META",
            ),
            Subcommand(
                "quorum",
                "show the quorum slots of a volume, its leader and members; `quorum watch` follows them live",
                devices="META",
            ),
            Subcommand("top", "show the load of all nodes, the busiest users and programs, and contended files"),
            Subcommand("metrics", "print or serve Prometheus metrics"),
            Subcommand("counters", "print the statistics counters of a mount"),
            Subcommand("locks", "list the holders and waiters of file locks on all hosts"),
            Subcommand(
                "confirm_dead",
                "confirm that failed nodes are dead when fencing does not work",
                devices="-m META",
                is_ambiguous=True,
            ),
        ),
        "Check and repair": (
            Subcommand("fsck", "check and repair a volume"),
            Subcommand("offline.undo", "undo an fsck repair", devices="META DATA"),
            Subcommand("print", "print the structures on a metadata device", devices="META"),
        ),
        "Read a volume, which need not be mounted": (
            Subcommand("reading.ls", "list directories"),
            Subcommand("reading.tree", "show directories of a volume as a tree"),
            Subcommand("reading.stat", "print all attributes of files", may_block=True),
            Subcommand("reading.cat", "write the contents of files to standard output"),
            Subcommand("reading.cp", "copy files and whole trees out of a volume, with all attributes"),
            Subcommand("reading.find", "find files by name, type, size, time, attributes"),
            Subcommand("reading.xattr", "print extended attributes of files"),
            Subcommand("reading.df", "show the free space of a volume", may_block=True),
        ),
        "Search the indexes": (
            Subcommand(
                "indexes.walk_inodes",
                "list inodes sorted by their last change",
                devices="-m META -p DATA",
                is_ambiguous=True,
                may_block=True,
            ),
            Subcommand(
                "indexes.search_xattrs",
                "list inodes that have a given srch attribute",
                devices="-m META -p DATA",
                is_ambiguous=True,
                may_block=True,
            ),
            Subcommand(
                "indexes.read_xattr_totals",
                "print the totals of totl attributes",
                devices="-m META -p DATA",
                is_ambiguous=True,
                may_block=True,
            ),
            Subcommand(
                "indexes.read_xattr_index",
                "list inodes by their indx attributes",
                devices="-m META -p DATA",
                is_ambiguous=True,
                may_block=True,
            ),
            Subcommand(
                "indexes.ino_path",
                "print the paths of an inode",
                devices="-m META -p DATA",
                is_ambiguous=True,
                may_block=True,
            ),
            Subcommand("mounted.get_referring_entries", "print the directory entries of an inode", may_block=True),
            Subcommand("mounted.get_allocated_inos", "print the inode numbers in use", may_block=True),
        ),
        "Work with mounted files": (
            Subcommand("run", "run a program that needs /sys/fs/scoutfs", may_block=True),
            Subcommand("mounted.sync", "write all changes of a mount to stable storage", may_block=True),
            Subcommand("mounted.statfs", "print information about a mounted volume", may_block=True),
            Subcommand("reading.get_fiemap", "print the extents of a file", may_block=True),
            Subcommand(
                "mounted.move_blocks", "move extents between mounted files without copying data", may_block=True
            ),
            Subcommand(
                "mounted.get_attr_x",
                "print the attributes of a mounted file that stat(2) does not return",
                may_block=True,
            ),
            Subcommand(
                "mounted.set_attr_x", "change project, retention and other attributes of a mounted file", may_block=True
            ),
            Subcommand(
                "mounted.list_hidden_xattrs", "print the hidden extended attributes of a mounted file", may_block=True
            ),
        ),
        "Archive": (
            Subcommand(
                "archive",
                "set up the archiver, show its state; copy, release, recall, verify, undelete and restore files",
                may_block=True,
            ),
            Subcommand("mounted.data_versions", "list files with their data versions", may_block=True),
            Subcommand("mounted.release", "free the blocks of mounted files whose data is archived", may_block=True),
            Subcommand("mounted.stage", "write archived data back to mounted files", may_block=True),
            Subcommand("mounted.punch_offline", "turn offline extents of a mounted file into holes", may_block=True),
            Subcommand("mounted.setattr", "set size, times and offline data of a new file on a mount", may_block=True),
            Subcommand("mounted.data_waiting", "list tasks that are waiting for offline data", may_block=True),
            Subcommand(
                "mounted.data_wait_err", "return an error to tasks that are waiting for offline data", may_block=True
            ),
        ),
        "Quotas": (
            Subcommand("quota", "set limits for users, groups and projects, and report their usage", may_block=True),
            Subcommand("mounted.quota_add", "add a quota rule", may_block=True),
            Subcommand("mounted.quota_del", "delete a quota rule", may_block=True),
            Subcommand("mounted.quota_list", "list all quota rules", may_block=True),
            Subcommand("mounted.quota_wipe", "delete all quota rules", may_block=True),
            Subcommand("mounted.quota_restore", "add quota rules from the output of quota-list", may_block=True),
        ),
        "Experiment": (Subcommand("cluster", "create a disposable cluster on this host and inject faults"),),
    }
)
"""All commands, under the headings of `scoutfs help --all`."""

COMMANDS: Mapping[str, Subcommand] = frozendict(
    {command.name: command for group in GROUPS.values() for command in group}
)
"""All commands by name."""

_EVERYDAY = (
    ("Set up", "mkfs", "create a volume on one or two devices"),
    ("", "check-fencing", "test whether devices can fence a failed host"),
    ("", "key", "create or rotate the key that authenticates nodes"),
    ("Watch", "status", "show the leader, members, space and problems"),
    ("", "quorum", "show the election state; `quorum watch` is live"),
    ("", "df", "show the free space for data and metadata"),
    ("", "locks", "list the holders and waiters of file locks"),
    ("", "top, metrics", "show the load: live, or as Prometheus metrics"),
    ("Manage", "member", "list, add, remove or replace members; pick the leader"),
    ("", "resize-devices", "grow a mounted volume"),
    ("", "quota", "limit users, groups, projects and directory trees"),
    ("", "archive", "copy idle files to S3 or a directory, and recall them"),
    ("Recover", "confirm-dead", "confirm that failed nodes are dead if fencing fails"),
    ("", "fsck", "check and repair a volume"),
    ("", "undo", "undo an fsck repair"),
    ("", "ls, cat, cp", "read files from a volume that need not be mounted"),
    ("Try out", "cluster", "create a disposable cluster and inject faults"),
)
"""Rows of `scoutfs --help`: the heading that begins a group, commands, and a summary.  They fit 80 x 24 characters."""

_EVERYDAY_FOOTER = """\
Give a mount as DIR or -p DIR, and a volume on two devices as -m META DATA.
Mount with `mount -t scoutfs`.  `scoutfs help COMMAND` describes a command,
and `scoutfs help --all` lists all of them, including the low-level ones."""

_USAGE = """\
usage: scoutfs COMMAND [ARGUMENT...]
       scoutfs help [--all | COMMAND]
       scoutfs version"""

_EXAMPLES = """\
examples:
  scoutfs mkfs -Q 0,192.168.1.1,23450 -Q 1,192.168.1.2,23450 -Q 2,192.168.1.3,23450 /dev/lun
  scoutfs status
  scoutfs quorum /dev/lun
  scoutfs quorum watch /mnt/scoutfs
  scoutfs print /dev/lun
  scoutfs ls -la /dev/lun /archive
  scoutfs cp -r --errors lost.json /dev/lun / /rescue
  scoutfs fsck /dev/lun
  scoutfs change-quorum-config --offline -Q 0,192.168.1.9,23450 /dev/lun

A command that acts on a mount takes it as DIR or as `-p DIR`.
Every command that takes devices accepts `-m META DATA` for a volume on two devices.
`scoutfs help COMMAND` describes a command.  Volumes are mounted with `mount -t scoutfs`, see mount.scoutfs(8)."""


def short_help() -> str:
    """Return the text of `scoutfs --help`: the commands for everyday administration, on one screen."""
    rows = "\n".join(f"{heading:9}{names:16}{summary}" for heading, names, summary in _EVERYDAY)
    return f"usage: scoutfs COMMAND [ARGUMENT...]\n\n{rows}\n\n{_EVERYDAY_FOOTER}"


def full_help() -> str:
    """Return the text of `scoutfs help --all`: every command, and examples."""
    width = max(map(len, COMMANDS)) + 2
    sections = [_USAGE]
    for heading, group in GROUPS.items():
        rows = [f"  {command.name:{width}}{command.summary}" for command in group]
        sections.append("\n".join([f"{heading}:", *rows]))
    return "\n\n".join([*sections, _EXAMPLES])
