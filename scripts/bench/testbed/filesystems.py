"""How each filesystem is set up, with its default settings.

Host 1 is the leader or the server.  A server keeps one copy of the data, which is its fastest arrangement.
"""

from dataclasses import dataclass

from testbed.hosts import CONTAINERS, GUESTS, HOSTS, Kind

SERVER, CLIENTS = HOSTS[:1], HOSTS[1:]

Steps = tuple[tuple[tuple[int, ...], str], ...]
"""Hosts, and a script for `hosts.shell`."""


@dataclass(frozen=True)
class Filesystem:
    """Filesystem on one kind of host.

    forget: script that makes the server drop large files from its cache, so that reads reach the disk everywhere
    """

    title: str
    kind: Kind
    steps: Steps
    forget: str = ":"


_STORE = "/srv/store"
"""Mount point of a server's local filesystem."""
# XFS commits with one write where ext4 needs several, and Red Hat recommends it for GlusterFS.
_MAKE_STORE = SERVER, f"mkfs.xfs -qfK $DISK; mkdir {_STORE}; mount $DISK {_STORE}"
_FORGET = rf"sync -f {_STORE}; find {_STORE} -type f -size +8M -exec dd if={{}} iflag=nocache count=0 status=none \;"
_CONFIGFS = "modprobe configfs; mount -t configfs none /sys/kernel/config"

# No host fails, so there are no fence agents.
_SCOUTFS: Steps = (
    (SERVER, "mkfs.scoutfs -qf --fencing daemon -Q 0,10.0.0.1,26001 -Q 1,10.0.0.2,26001 -Q 2,10.0.0.3,26001 $DISK"),
    (HOSTS, "mount.scoutfs -o quorum_slot_nr=$((NR - 1)),wait=120 $DISK $MOUNT"),
    (SERVER, "grep -q 1 $MOUNT/.scoutfs/quorum/is_leader || scoutfs member lead 0 $MOUNT"),
)

_NODES = "".join(f"node {{\nname: host{nr}\nnodeid: {nr}\nring0_addr: 10.0.0.{nr}\n}}\n" for nr in HOSTS)
_COROSYNC = f"""totem {{
version: 2
cluster_name: peers
}}
quorum {{
provider: corosync_votequorum
}}
nodelist {{
{_NODES}}}"""
_GFS2: Steps = (
    (HOSTS, f"echo '{_COROSYNC}' >/etc/corosync/corosync.conf; corosync"),
    (SERVER, "mkfs.gfs2 -qOK -p lock_dlm -t peers:volume -j 3 $DISK"),
    (
        HOSTS,
        f"""modprobe gfs2; {_CONFIGFS}
        mkdir /dev/misc; ln -s /dev/dlm-{{control,monitor}} /dev/dlm_plock /dev/misc  # in place of udev
        until corosync-quorumtool -s | grep -q 'Nodes: *3'; do sleep 0.2; done
        dlm_controld
        until dlm_tool status 2>/dev/null | grep -q 'quorate 1'; do sleep 0.2; done
        mount -t gfs2 $DISK $MOUNT""",
    ),
)

_OCFS2: Steps = (
    (
        HOSTS,
        f"""o2cb add-cluster peers
        for nr in 1 2 3; do o2cb add-node --ip 10.0.0.$nr peers host$nr; done
        modprobe -a ocfs2 ocfs2_dlmfs ocfs2_stack_o2cb; {_CONFIGFS}
        mkdir /dlm; mount -t ocfs2_dlmfs none /dlm
        o2cb register-cluster peers""",
    ),
    (SERVER, "mkfs.ocfs2 -q -N 3 --nodiscard $DISK"),
    (HOSTS, "mount -t ocfs2 $DISK $MOUNT"),
)

_NFS: Steps = (
    _MAKE_STORE,
    (
        SERVER,
        f"""echo '{_STORE} 10.0.0.0/24(rw,sync,no_subtree_check,no_root_squash,fsid=0)' >/etc/exports
        modprobe nfsd; mount -t nfsd none /proc/fs/nfsd
        mkdir /run/rpc_pipefs; mount -t rpc_pipefs none /run/rpc_pipefs
        exportfs -r; rpc.mountd -N 2 -N 3
        # From this daemon the server learns that it has no earlier clients to wait for.
        nfsdcld; until [ -e /var/lib/nfs/nfsdcld/main.sqlite ]; do sleep 0.1; done; sleep 0.3
        rpc.nfsd -N 3 -H $ADDRESS""",
    ),
    (CLIENTS, "mount -t nfs -o vers=4.2 10.0.0.1:/ $MOUNT"),
)

_GLUSTER: Steps = (
    _MAKE_STORE,
    (
        SERVER,
        f"""sed -i "/^end-volume/i option transport.socket.bind-address $ADDRESS" /etc/glusterfs/glusterd.vol
        glusterd
        gluster --mode=script volume create volume1 $ADDRESS:{_STORE}/brick
        gluster --mode=script volume start volume1""",
    ),
    (CLIENTS, "mount -t glusterfs 10.0.0.1:/volume1 $MOUNT"),
)

# By default the chunk server ignores fsync.  The other systems do not.
_MOOSEFS: Steps = (
    _MAKE_STORE,
    (
        SERVER,
        f"""mkdir -p /etc/mfs {_STORE}/{{master,chunks}}; cd /etc/mfs
        echo -n 'MFSM NEW' >{_STORE}/master/metadata.mfs; chown -R mfs: {_STORE}
        echo 'DATA_PATH = {_STORE}/master' >mfsmaster.cfg
        echo '10.0.0.0/24 / rw,alldirs,admin,maproot=0:0' >mfsexports.cfg
        mfsmaster start
        printf '%s\\n' "MASTER_HOST = $ADDRESS" 'HDD_FSYNC_BEFORE_CLOSE = 1' >mfschunkserver.cfg
        echo {_STORE}/chunks >mfshdd.cfg
        mfschunkserver start""",
    ),
    (CLIENTS, "mfsmount -H 10.0.0.1 $MOUNT; mfssetgoal 1 $MOUNT"),
)

_CEPH_ID = "00000000-0000-4000-8000-000000000001"
_CEPH_SETTINGS = f"""[global]
fsid = {_CEPH_ID}
mon_host = 10.0.0.1
public_network = 10.0.0.0/24
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
osd_pool_default_size = 1"""
_CEPH: Steps = (
    (HOSTS, f"mkdir /run/ceph; echo '{_CEPH_SETTINGS}' >/etc/ceph/ceph.conf"),
    (
        SERVER,
        f"""monmaptool --create --fsid {_CEPH_ID} --add a $ADDRESS /tmp/monitors
        ceph-mon --mkfs -i a --monmap /tmp/monitors; ceph-mon -i a
        # Without authentication, the monitor sometimes refuses a new client.
        ceph() {{ for _ in 1 2 3 4 5; do command ceph "$@" && return; done; }}
        ceph osd new {_CEPH_ID}
        mkdir /var/lib/ceph/osd/ceph-0; ln -s $DISK /var/lib/ceph/osd/ceph-0/block
        ceph-osd -i 0 --mkfs --osd-uuid {_CEPH_ID}; ceph-osd -i 0
        ceph osd pool create data 16; ceph osd pool create metadata 16; ceph fs new volume metadata data
        mkdir /var/lib/ceph/mds/ceph-a; ceph-mds -i a
        until ceph mds stat | grep -q up:active; do sleep 0.5; done""",
    ),
    (CLIENTS, "ceph-fuse $MOUNT"),
)

FILESYSTEMS = {
    "gfs2": Filesystem("GFS2", GUESTS, _GFS2),
    "ocfs2": Filesystem("OCFS2", GUESTS, _OCFS2),
    "nfs": Filesystem("NFS", GUESTS, _NFS, _FORGET),
    "gluster": Filesystem("GlusterFS", CONTAINERS, _GLUSTER, _FORGET),
    "moosefs": Filesystem("MooseFS", CONTAINERS, _MOOSEFS, _FORGET),
    "ceph": Filesystem("ceph-fuse", CONTAINERS, _CEPH, "ceph tell osd.0 cache drop || ceph tell osd.0 cache drop"),
    "scoutfs-guests": Filesystem("ScoutFS", GUESTS, _SCOUTFS),
    "scoutfs-containers": Filesystem("ScoutFS", CONTAINERS, _SCOUTFS),
}
