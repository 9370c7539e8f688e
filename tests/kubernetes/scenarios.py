"""The claims of docs/how-to/kubernetes.md, checked on one cluster in which the shipped counter runs all the time.

CI does not collect this file; scripts/test-kubernetes runs it.  A failed scenario may leave a fault behind, so
the script stops at the first failure.
"""

import contextlib
import signal
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.kubernetes import guide
from tests.kubernetes.cluster import KubernetesCluster
from tests.kubernetes.hosts import Directories, Host
from tests.kubernetes.pods import CounterPod, counter_pod, script_pod

GIB = 1 << 30
"""The quota of each claim."""

CREATE_FILES = """
for writer in 1 2 3 4; do
    (n=0; while [ $n -lt 50 ]; do n=$((n + 1)); touch /data/burst.$pod.$writer.$n; done) &
    writers="$writers $!"
done
for writer in $writers; do wait $writer; done
"""
"""Four processes that create 50 files each, named after $pod, beside the Secret's mount point."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[KubernetesCluster]:
    """Yield a cluster that was set up with the commands of the guide."""
    directories = Directories.from_environment()
    with contextlib.closing(KubernetesCluster(directories)) as cluster:
        guide.prepare_hosts(cluster, directories.logs)
        cluster.start()
        guide.create_claims(cluster)
        yield cluster


@pytest.fixture
def counters(cluster: KubernetesCluster) -> list[CounterPod]:
    """Return the counter's pods on host1 and host2."""
    return [counter_pod(cluster, host) for host in cluster.workers]


def check_counters(cluster: KubernetesCluster, counters: list[CounterPod]) -> None:
    """Check that both pods are counting, that no acknowledged increment was lost, and that their Secrets stayed."""
    for pod in counters:
        pod.await_progress()
    numbers = [pod.acknowledged() for pod in counters]
    # After a lost increment, the next one would produce the same number again.
    assert [number for number, times in Counter(numbers[0] + numbers[1]).items() if times > 1] == []
    assert numbers == [sorted(each) for each in numbers]
    stored = int(cluster.control.run("cd /mnt/kubernetes/alpha; flock lock cat count"))
    assert stored >= max(numbers[0] + numbers[1])
    for pod in counters:
        pod.check_secret()
    assert cluster.control.run("ls -A /mnt/kubernetes/alpha/secret") == ""


@contextlib.contextmanager
def fenced(cluster: KubernetesCluster, host: Host) -> Iterator[None]:
    """Cut a host off, and yield once it is fenced.  Then reconnect it, and wait until it has rejoined."""
    rid = host.run("cat /mnt/.scoutfs/rid")
    host.simulated.cut()
    cluster.wait(f"the fence of {host.name}", lambda: rid in cluster.fenced_rids())
    yield
    host.simulated.connect()
    cluster.await_success(f'[ "$(cat /mnt/.scoutfs/rid)" != {rid} ]; ls /mnt/kubernetes', host)
    cluster.await_success(f"kubectl wait --for=condition=Ready node/{host.name}")


def lead(host: Host) -> None:
    """Make a host the leader."""
    host.run(f"scoutfs member lead {host.simulated.nr} /mnt")


def test_pods_on_two_hosts_share_a_counter(cluster: KubernetesCluster, counters: list[CounterPod]) -> None:
    check_counters(cluster, counters)
    for pod in counters:
        mounts = [line.split() for line in pod.run("cat /proc/mounts").splitlines()]
        ((kind, options),) = [fields[2:4] for fields in mounts if fields[1] == "/data"]
        assert kind.endswith(".scoutfs")
        assert {"nosuid", "nodev"} <= set(options.split(","))


def test_a_secret_stays_beside_concurrent_writers(cluster: KubernetesCluster, counters: list[CounterPod]) -> None:
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda pod: pod.run(f"pod={pod.name}{CREATE_FILES}"), counters))
    assert len(cluster.control.run("ls /mnt/kubernetes/alpha/burst.*").splitlines()) == 2 * 4 * 50
    check_counters(cluster, counters)


def test_no_increment_is_lost_when_the_leader_is_fenced(cluster: KubernetesCluster, counters: list[CounterPod]) -> None:
    lead(cluster.workers[0])
    for pod in counters:
        pod.await_progress()
    with fenced(cluster, cluster.workers[0]):
        counters[1].await_progress()
    check_counters(cluster, counters)


def test_a_container_that_holds_the_lock_through_a_fence_is_killed(
    cluster: KubernetesCluster, counters: list[CounterPod]
) -> None:
    """The holder is the first process of its container and has no signal handlers, so only SIGKILL ends it."""
    lead(cluster.control)
    victim = cluster.workers[1]
    hold_lock = "exec 9>>/data/lock; flock 9; cat /data/count; exec sleep infinity"
    with script_pod(cluster, "holder", victim, "alpha", hold_lock) as holder:
        cluster.wait("the holder's lock", holder.log)
        count = holder.log()
        assert counters[0].attempt("flock --nonblock --conflict-exit-code 99 /data/lock sleep 0").returncode == 99
        assert counters[0].run("cat /data/count") == count
        with fenced(cluster, victim):
            counters[0].await_progress()
        holder.await_phase("Failed")
        (container,) = holder.status()["containerStatuses"]
        assert container["state"]["terminated"]["exitCode"] == 128 + signal.SIGKILL
    check_counters(cluster, counters)


def test_a_full_claim_does_not_stop_its_neighbor(cluster: KubernetesCluster, counters: list[CounterPod]) -> None:
    with script_pod(cluster, "filler", cluster.workers[0], "beta", "exec sleep infinity") as filler:
        assert filler.run("df --block-size=1 --output=size /data").split()[-1] == str(GIB)
        assert "Disk quota exceeded" in filler.attempt(f"fallocate --length {2 * GIB} /data/large").stderr
        filler.run("fallocate --length 1000M /data/large")
        assert "Disk quota exceeded" in filler.attempt("dd if=/dev/zero of=/data/rest bs=1M count=100").stderr
        sizes = cluster.control.run("stat --format=%s /mnt/kubernetes/beta/{large,rest}")
        assert GIB - (1 << 20) <= sum(map(int, sizes.split())) <= GIB

        for pod in counters:
            pod.run("dd if=/dev/zero of=/data/neighbor bs=1M count=32 conv=fsync; rm /data/neighbor")
        check_counters(cluster, counters)

        assert "Disk quota exceeded" in filler.attempt("dd if=/dev/zero of=/data/more bs=1M count=2").stderr
        filler.run("rm /data/large; dd if=/dev/zero of=/data/more bs=1M count=2")


def test_deleting_a_claim_keeps_its_files(cluster: KubernetesCluster) -> None:
    cluster.control.run("echo kept >/mnt/kubernetes/beta/file")
    cluster.kubectl("delete", "persistentvolumeclaim/beta", "persistentvolume/beta")
    cluster.control.run(guide.SECOND_CLAIM)
    with script_pod(cluster, "reader", cluster.workers[1], "beta", "exec sleep infinity") as reader:
        assert reader.run("cat /data/file") == "kept"


def test_no_pod_starts_on_the_bare_mount_point(cluster: KubernetesCluster, counters: list[CounterPod]) -> None:
    host = cluster.workers[1]
    cluster.control.run(guide.DRAIN)
    host.run("umount /mnt")
    assert "scoutfs" not in host.run("findmnt --noheadings --output=FSTYPE")
    cluster.control.run(guide.UNCORDON)

    pod = counter_pod(cluster, host)
    failures = f"--field-selector=involvedObject.name={pod.name},reason=FailedMount"
    cluster.wait("the event FailedMount", lambda: cluster.get("events", failures)["items"])
    assert "/mnt/kubernetes/alpha" in cluster.get("events", failures)["items"][0]["message"]
    assert "Operation not permitted" in host.attempt("mkdir -p /mnt/kubernetes/alpha").stderr
    counters[0].await_progress()
    (container,) = pod.status()["containerStatuses"]
    assert container["state"]["waiting"]["reason"] == "ContainerCreating"
    assert host.run("ls -A /mnt") == ""

    host.run("mount /mnt")
    pod.await_phase("Running")
    check_counters(cluster, [counters[0], pod])
