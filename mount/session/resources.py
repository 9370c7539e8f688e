"""Resources that a node acquires before its event loop starts: open devices, a rid, and its registrations."""

import errno
import logging
import os
from dataclasses import replace

from scoutfs.client.connection.discovery import is_shut_down
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import Registration
from scoutfs.format.block import FormatError
from scoutfs.host.addresses import source_for
from scoutfs.log import Log
from scoutfs.mount.cluster.device_key import register_key
from scoutfs.mount.cluster.duplicate_hosts import check_slot_is_free
from scoutfs.mount.options import NOT_A_MEMBER, MountOptions
from scoutfs.mount.session import rundir
from scoutfs.mount.session.preflight import Prepared, prepare_volume
from scoutfs.storage.reservations.reservations import FenceRecords
from scoutfs.storage.system import SystemIO


class NodeResources:
    """Resources of one node.  The methods block."""

    def __init__(self, prepared: Prepared, rid: int) -> None:
        self.prepared = prepared
        self.rid = rid
        self.shared_keys = prepared.shared_keys
        self.registration: Registration | None = None
        """Record of the node on this host; None without a cluster, or if it could not be created."""

    def register(self, log: Log) -> None:
        """Register the node on this host, and its key on the devices.  Raises ScoutfsError."""
        volume = self.prepared.volume
        options = self.prepared.request.options
        if not options.norecovery:
            self._register_on_host(log)
        if self.prepared.needs_key:
            register_key(volume, self.rid, self._address())
        if options.is_member:
            check_slot_is_free(volume, options.slot, self.rid)

    def cover_aio(self) -> None:
        """Keep the node registered until its asynchronous writes have completed; see `Registration.cover_aio`."""
        if self.registration is not None:
            self.registration.cover_aio()

    def successor(self, options: MountOptions, io: SystemIO, log: Log) -> NodeResources:
        """Release the resources of a fenced node whose I/O has ended, and return registered ones for its successor.

        The successor starts as a client.  The call may be repeated after a ScoutfsError or FormatError.
        """
        if self.registration is not None:
            self.registration.disown()
        self.end(clean=False)
        old = self.prepared.volume
        client_options = replace(options.with_slot(NOT_A_MEMBER), finds_slot=False)
        request = replace(self.prepared.request, options=client_options)
        prepared = prepare_volume(request, self.prepared.directory, lambda text: None, io=io)
        volume = prepared.volume
        successor = NodeResources(prepared, rundir.draw_rid(volume.fsid))
        try:
            if (volume.fsid, volume.uuid) != (old.fsid, old.uuid):
                raise ScoutfsError(f"{volume.data_path} now holds a different volume: unmount this one", errno.ESTALE)
            # There is no way to find out when that tool has finished.
            if self.rid in FenceRecords(volume.data, volume.fsid).fenced_by_tools():
                text = (
                    "a tool such as fsck.scoutfs has fenced this node: unmount it, and mount again when the tool has"
                    " finished"
                )
                raise ScoutfsError(f"{volume.data_path}: {text}", errno.ESTALE)
            if is_shut_down(volume, self.rid):
                text = "all other hosts have unmounted the volume, so a tool such as fsck.scoutfs may be changing it"
                raise ScoutfsError(f"{text}: mount it on one of them, or unmount and mount here", errno.EBUSY)
            successor.register(log)
            volume.probe_writes()
        except ScoutfsError, FormatError:
            successor.withdraw()
            raise
        return successor

    def withdraw(self) -> None:
        """Undo `register`.  Use this only if the node has not made contact with any other node."""
        self.remove_key()
        self.end(clean=True)

    def remove_key(self) -> None:
        """Remove the reservation key from the devices, if the node has one."""
        if self.prepared.volume.key is not None:
            self.prepared.volume.key.leave()

    def end(self, *, clean: bool) -> None:
        """Close the devices and release the registration, see `Registration.release`; idempotent."""
        self.prepared.volume.close()
        registration, self.registration = self.registration, None
        if registration is not None:
            registration.release(clean=clean)

    def _address(self) -> str:
        """Return the IP address that servers know this node by; empty if it is unknown."""
        slots = self.prepared.volume.super.quorum_config.slots
        own_slot = self.prepared.request.options.slot
        if own_slot in slots:
            return slots[own_slot].address
        sources = (source_for(member.address, member.port) for member in slots.values())
        return next(sources, "")

    def _register_on_host(self, log: Log) -> None:
        """Create the record on this host.  A failure is only logged, because the fence daemon can still fence."""
        volume = self.prepared.volume
        slot = self.prepared.request.options.slot
        try:
            self.registration = Registration.create(
                fsid=volume.fsid,
                rid=self.rid,
                slot=slot,
                mount_point=self.prepared.directory,
                devices=dict.fromkeys((volume.metadata_path, volume.data_path)),
                places=(volume.meta.place, volume.data.place),
                address=self._address(),
            )
        except ScoutfsError as error:
            level = logging.WARNING if os.geteuid() == 0 else logging.INFO
            log(level, f"{error}: this host cannot fence the node by itself")
