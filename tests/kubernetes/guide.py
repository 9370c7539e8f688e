"""The commands of docs/how-to/kubernetes.md, and the setup that they describe."""

from pathlib import Path

from tests.hosts.cluster import indented_blocks
from tests.kubernetes.cluster import KubernetesCluster

_PAGE = Path(__file__).parents[2] / "docs/how-to/kubernetes.md"

OPTIONS, MOUNT, LABEL, FIRST_CLAIM, SECOND_CLAIM, START_COUNTER, DRAIN, UNCORDON = indented_blocks(_PAGE.read_text())


def prepare_hosts(cluster: KubernetesCluster, logs: Path) -> None:
    """Give all hosts the line in /etc/fstab, and mount the volume.  Each node logs to `logs`."""
    for host in cluster.hosts:
        meta, data = host.simulated.storage.devices
        log = str(logs / f"{host.name}-node.log").replace(" ", r"\040")
        options = f"_netdev,quorum_slot_nr=auto,metadev_path={meta},log={log},{OPTIONS}"
        host.write("/etc/fstab", f"{data} /mnt scoutfs {options} 0 0\n")
        host.run(MOUNT)
        # The hosts have no systemd.  This is the command of scoutfs-archive.service.
        host.start("scoutfs archive serve")


def create_claims(cluster: KubernetesCluster) -> None:
    """Label the nodes, create the claims alpha and beta, and start the counter in alpha."""
    for commands in (LABEL, FIRST_CLAIM, SECOND_CLAIM, START_COUNTER):
        cluster.control.run(commands)
