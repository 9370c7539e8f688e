"""Construction of a node.  This is the only place that chooses between a cluster and `norecovery`."""

import os
from functools import partial
from typing import cast

import trio

from scoutfs.client.connection.client import Client
from scoutfs.client.node_lifecycle import Lifecycle
from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.host.paths import mounts_directory
from scoutfs.host.workers import run_in_thread
from scoutfs.member.handle import MemberHandle
from scoutfs.metadata.free_space import Statfs, read_statfs
from scoutfs.mount.control.control_dentry import ControlDentry
from scoutfs.mount.control.load import ClusterLoad, NodeLoad
from scoutfs.mount.control.state import NodeView, ShownRequests
from scoutfs.mount.control.tree import control_directory
from scoutfs.mount.fuse.backlog import Backlog
from scoutfs.mount.fuse.free_space import FreeSpace, UncountedSpace
from scoutfs.mount.fuse.spool import Spool
from scoutfs.mount.host.malloc import return_freed_memory
from scoutfs.mount.ioctl.call import Cluster, IoctlNodeParts
from scoutfs.mount.ioctl.caller import Callers
from scoutfs.mount.ioctl.recalls import RecallRelay
from scoutfs.mount.ioctl.requests import handlers
from scoutfs.mount.norecovery.files import NoRecoveryFiles
from scoutfs.mount.session.access import VolumeAccess
from scoutfs.mount.session.context import MountContext
from scoutfs.mount.session.dispatch import Operations, RequestErrors, UnansweredRequests
from scoutfs.mount.session.frontend import Frontend, Frontends
from scoutfs.mount.session.inflight import InflightRequests
from scoutfs.mount.session.leaving import Leaving
from scoutfs.mount.session.node import Node
from scoutfs.mount.session.norecovery import NoRecoveryAccess
from scoutfs.mount.session.participation import ClusterParticipation, NoParticipation, Participation
from scoutfs.mount.session.rejoining import Rejoining
from scoutfs.mount.session.resources import NodeResources
from scoutfs.mount.session.retirement import Retirement
from scoutfs.mount.session.startup import Startup
from scoutfs.mount.session.steps import StepRunner
from scoutfs.mount.session.writable import ReadWriteAccess
from scoutfs.mount.volume_reader import VolumeReader
from scoutfs.storage.volume import Volume
from scoutfs.waits import Waits


def build_node(
    mount: MountContext, frontends: Frontends, resources: NodeResources, member: MemberHandle | None
) -> Node:
    """Return a complete node, and publish it on its host.  Call this in the event loop.

    member: None for a mount without a cluster (`norecovery`)
    """
    kernel = mount.kernel
    carried = mount.carried
    log = mount.log
    options = mount.options.given
    prepared = resources.prepared
    volume = prepared.volume
    counters = Counters()
    steps = StepRunner(
        Lifecycle(
            rejoins=options.rejoins, earlier_fences=carried.fences, last_pause=carried.pause, now=trio.current_time()
        )
    )

    # The part in the cluster.
    participation: Participation
    if member is None:
        participation = NoParticipation(volume)
    else:
        participation = ClusterParticipation(
            resources,
            member,
            mount.options,
            mount.role,
            steps,
            counters,
            mount.key_file_changed,
            frontends.waiting_text,
            lambda reason: frontend.record_fence(reason),
            log,
        )
    client = participation.client

    # The access to files.  Only a mount without a cluster skips damage: a live volume must not hide it.
    errors = RequestErrors(log, client.ended.is_set)
    reader = VolumeReader(client.leased(volume), client, log, tolerant=options.norecovery)
    access: VolumeAccess
    if isinstance(participation, ClusterParticipation):
        access = ReadWriteAccess(
            prepared, participation.client, kernel, mount.options, errors.damaged, carried.lost_changes, log
        )
    else:
        files = NoRecoveryFiles(
            reader, prepared.root, log, errors.damaged, kernel.notifications, acl=options.acl, device=kernel.device
        )
        access = NoRecoveryAccess(files, reader.files.blocks.cache)
        access.option_changed("metadata_cache_mb", mount.options["metadata_cache_mb"])

    # The handlers of FUSE requests.
    inflight = InflightRequests(log, connection_lost=kernel.is_lost, waiting_for=lambda: access.waiting_for)
    unanswered = UnansweredRequests(kernel.fuse, inflight, access.lane)
    callers = Callers(kernel.fuse, kernel.device, log)
    cluster = cast(Cluster, client)  # a mount without a cluster asks its client only for the free space
    relay = RecallRelay(access.waiters, cluster, unanswered.pending, log)
    read_space = partial(run_in_thread, _stored_space, volume)
    free_space = FreeSpace(
        client.statfs, read_space, lambda: client.connected, access.space, lambda: access.has_releaser
    )
    ioctl_parts = IoctlNodeParts(
        access.runner,
        cluster,
        reader,
        resources.rid,
        kernel.is_fuseblk,
        kernel.is_read_only,
        options,
        relay,
        free_space.current,
    )
    control = ControlDentry(kernel.open_control, kernel.is_mounted, client)
    retirement = Retirement(kernel.own_calls, access.cache.remember)
    leaving = Leaving(
        steps, kernel, participation, access, control, frontends.disconnected, mount.publication.release_directory, log
    )
    operations = Operations(
        kernel.fuse,
        access.files,
        carried.tree,
        free_space.statfs,
        errors,
        log,
        root_ctime=prepared.root.inode.ctime,
        acl=options.acl,
        keeps_pages=access.keeps_pages,
        owner=(os.geteuid(), os.getegid()),
        unanswered=unanswered,
        before_unmount=leaving.before_unmount,
        file_locks=access.lock_handlers(callers, unanswered.pending),
        ioctls=handlers(ioctl_parts, callers),
        notifications=kernel.notifications,
        project_of=access.project_account,
        backlog=Backlog(access.buffers, access.waiters.limited_reads),
        spool=Spool(mounts_directory(), log, return_freed_memory),
        mapped=access.mapped,
        load=carried.load,
        retiring=retirement.entry,
        lost_changes=carried.lost_changes,
        oldest_write=access.oldest_write,
    )
    frontend = Frontend(mount, access, operations, retirement)

    # The end after a fence.
    rejoining = Rejoining(mount, resources, steps, participation, frontend, frontends, control, leaving.commands)

    # What the host sees of the node.
    listening = mount.publication.publish(resources.rid, mount.options.current)

    def waits() -> Waits:
        # Causes come before their effects.
        return volume.waits("node") | participation.waits() | steps.waits() | inflight.waits()

    load = NodeLoad(
        carried.load,
        lambda: participation.pids().get("member"),
        access.metrics,
        counters.snapshot,
        lambda: len(inflight.blocked(trio.current_time())),
    )
    view = NodeView(
        volume=volume,
        rid=resources.rid,
        options=mount.options,
        keys=resources.shared_keys,
        lifecycle=steps.lifecycle,
        participation=participation,
        access=access,
        requests=ShownRequests(
            operations, operations.raw_handler.count, errors.text, lambda: inflight.text(trio.current_time())
        ),
        load=ClusterLoad(load, resources.rid, client if isinstance(client, Client) else None),
        waits=waits,
        own_counters=counters,
        statfs=free_space.statfs,
        fences=carried.fence_metrics,
        longest_stall=mount.stalls.longest,
        control_path=str(mount.publication.socket_path or ""),
        log=log,
    )

    return Node(
        mount=mount,
        resources=resources,
        participation=participation,
        access=access,
        operations=operations,
        free_space=free_space,
        relay=relay,
        control=control,
        control_directory=control_directory(view),
        listening=listening,
        steps=steps,
        startup=Startup(steps, participation, access, control, view.outage_text, waits, log),
        leaving=leaving,
        rejoining=rejoining,
        frontend=frontend,
        frontends=frontends,
        callers=callers,
        caller_load=load.callers,
        waits=waits,
    )


def _stored_space(volume: Volume) -> Statfs:
    """Read the free space from the devices.  That of a damaged volume is unknown until a server answers."""
    try:
        return read_statfs(volume)
    except ScoutfsError:
        found = volume.super
        return UncountedSpace(found.uuid, 0, found.total_meta_blocks, 0, found.total_data_blocks, found.raw.inode_count)
