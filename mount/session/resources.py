"""NodeResources of a mount: the time for which it is one node of the cluster, with one rid (docs/design.md#rejoining)."""

from __future__ import annotations

import errno
import logging
import os
from dataclasses import dataclass

from scoutfs.client.connection.discovery import is_shut_down
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import Registration
from scoutfs.format.block import FormatError
from scoutfs.host.addresses import source_for
from scoutfs.log import Log
from scoutfs.mount.cluster.device_key import register_key
from scoutfs.mount.cluster.duplicate_hosts import check_slot_is_free
from scoutfs.mount.session import rundir
from scoutfs.mount.session.preflight import MountRequest, Prepared, prepare_volume
from scoutfs.storage.reservations import FenceRecords


@dataclass(slots=True)
class NodeResources:
    """Open devices, rid, and the registrations on this host and on the devices.  The methods block.

    registration: None for a mount without a cluster, and for one that could not be registered
    """

    prepared: Prepared
    rid: int
    registration: Registration | None = None

    def register(self, log: Log) -> None:
        """Register the mount on this host, and its key on the devices.  Raises ScoutfsError."""
        volume, options = self.prepared.volume, self.prepared.request.options
        if not options.norecovery:
            self._register_on_host(log)
        if self.prepared.needs_key:
            register_key(volume, self.rid, self._address())
        if options.is_member:
            check_slot_is_free(volume, options.slot, self.rid)

    def successor(self, request: MountRequest, log: Log) -> NodeResources:
        """End this life, whose I/O has ended, and return a registered one whose writes the devices accept.

        May be repeated after a ScoutfsError or FormatError.
        """
        if self.registration is not None:
            self.registration.disown()
        self.end(clean=False)
        old, prepared = self.prepared.volume, prepare_volume(request, self.prepared.directory, lambda text: None)
        volume = prepared.volume
        life = NodeResources(prepared, rundir.draw_rid(volume.fsid))
        try:
            if (volume.fsid, volume.uuid) != (old.fsid, old.uuid):
                raise ScoutfsError(f"{volume.data_path} now holds a different volume: unmount this one", errno.ESTALE)
            # nothing tells when that tool has finished
            if self.rid in FenceRecords(volume.data, volume.fsid).fenced_by_tools():
                text = (
                    "a tool such as fsck.scoutfs has fenced this node: unmount it, and mount again when the tool has"
                    " finished"
                )
                raise ScoutfsError(f"{volume.data_path}: {text}", errno.ESTALE)
            if is_shut_down(volume, self.rid):
                text = "all other hosts have unmounted the volume, so a tool such as fsck.scoutfs may be changing it"
                raise ScoutfsError(f"{text}: mount it on one of them, or unmount and mount here", errno.EBUSY)
            life.register(log)
            if not request.options.read_only:
                volume.probe_writes()
        except (ScoutfsError, FormatError):
            life.withdraw()
            raise
        return life

    def withdraw(self) -> None:
        """End a life that no other node has heard of."""
        if self.prepared.volume.key is not None:
            self.prepared.volume.key.leave()
        self.end(clean=True)

    def end(self, *, clean: bool) -> None:
        """Close the devices and release the registration, see `Registration.release`; idempotent."""
        self.prepared.volume.close()
        registration, self.registration = self.registration, None
        if registration is not None:
            registration.release(clean=clean)

    def _address(self) -> str:
        """Return the IP address that servers know this life by, empty if it is unknown."""
        slots, slot = self.prepared.volume.super.quorum_config.slots, self.prepared.request.options.slot
        sources = (source_for(to.address, to.port) for to in slots.values())
        return slots[slot].address if slot in slots else next(sources, "")

    def _register_on_host(self, log: Log) -> None:
        """Register, or log why not: the fence daemon can still fence the mount."""
        volume, slot = self.prepared.volume, self.prepared.request.options.slot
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
