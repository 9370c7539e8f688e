"""`host_view DIRECTORY WORDS...`: `scoutfs WORDS...`, to which only the mounts below DIRECTORY are visible.

Separate hosts share the table of mounts, but `scoutfs status` on a real host cannot ask the mounts of the others.
"""

import sys
from unittest import mock

from scoutfs import cli
from scoutfs.host.mount_table import mount_table
from scoutfs.tools.status import collector


def main() -> int:
    """Run the command and return its exit status."""
    directory, *words = sys.argv[1:]
    own = [entry for entry in mount_table() if entry.target.startswith(f"{directory}/")]
    with mock.patch.object(collector, "mount_table", return_value=own):
        return cli.main(words)
