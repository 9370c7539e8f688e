"""Entries through which local commands and daemons find a mount.  The mount works even if they cannot be created."""

import contextlib
import errno
import logging
import os
import socket
from pathlib import Path

from scoutfs.host import sockets
from scoutfs.host.paths import mount_name
from scoutfs.log import Log
from scoutfs.mount.host import utab
from scoutfs.mount.options import MountOptions, option_string
from scoutfs.mount.session import rundir
from scoutfs.mount.session.preflight import Prepared


class Publication:
    """Link and control socket of the current node in the run directory, and the entry of the mount in libmount's table.

    socket_path: path of the control socket, None without one
    table_error: error for which mount(8) has to exit with status 16; empty if there is none
    """

    def __init__(self, prepared: Prepared, log: Log) -> None:
        self.socket_path: Path | None = None
        self.table_error = ""
        self._directory = prepared.directory
        self._source = prepared.volume.data_path
        self._fsid = prepared.volume.fsid
        self._may_record = prepared.request.record and os.geteuid() == 0
        self._log = log
        self._link: Path | None = None
        self._is_recorded = False

    def publish(self, rid: int, options: MountOptions) -> socket.socket | None:
        """Create all entries for a node; return its listening control socket, or None if that cannot be created."""
        try:
            self._link = rundir.publish_link(self._fsid, rid, self._directory)
            self.socket_path = rundir.socket_path(self._link)
        except OSError as error:
            level = logging.WARNING if os.geteuid() == 0 else logging.INFO
            self._log(level, f"no link for the fence daemon: {error}")
            private = rundir.private_directory()
            if private is not None:
                self.socket_path = private / f"{mount_name(self._fsid, rid)}.socket"
        listening = None
        if self.socket_path is not None:
            try:
                listening = sockets.listening_socket(self.socket_path)
            except OSError as error:
                self._log(logging.WARNING, f"umount, remounts and membership changes cannot reach this mount: {error}")
                self.socket_path = None
        if self._may_record:
            self._record(options)
        return listening

    def options_changed(self, options: MountOptions) -> None:
        """Update the recorded options, because mount(8) passes them again for a remount."""
        if self._is_recorded:
            self._record(options)

    def release_directory(self) -> None:
        """Remove the entries that name the mount point, as soon as it is free for other mounts."""
        self._remove_link()
        if self._is_recorded:
            self._is_recorded = False
            with contextlib.suppress(OSError):
                utab.remove(self._directory)

    def remove_node(self) -> None:
        """Remove the link and the socket of the current node."""
        self._remove_link()
        if self.socket_path is not None:
            rundir.remove(self.socket_path)
            self.socket_path = None

    def _record(self, options: MountOptions) -> None:
        items = [option_string(options), *options.recorded]
        try:
            utab.record(self._source, self._directory, ",".join(items))
            self._is_recorded = True
        except OSError as error:
            text = f"mount(8) will not show the options: {error}"
            self._log(logging.WARNING, text)
            # A missing or read-only directory only means that this host has no such table.
            if error.errno not in (errno.ENOENT, errno.EROFS, errno.EACCES):
                self.table_error = text

    def _remove_link(self) -> None:
        if self._link is not None:
            rundir.remove(self._link)
            self._link = None
