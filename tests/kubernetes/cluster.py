"""A Kubernetes cluster of plain processes on three ScoutFS hosts: one for the control plane, and two with kubelets."""

import json
import secrets
import shlex
import time
from collections.abc import Callable
from typing import Any

from scoutfs.tools.cluster.local import LocalCluster, make_volume, separate_slots
from scoutfs.tools.fenced import CONFIG_FILE
from tests.kubernetes.hosts import DEADLINE, Directories, Host
from tests.kubernetes.image import IMAGE, write_image

_HOSTS = 3
_POLL = 2.0
"""Seconds between two checks of a condition, most of which start kubectl."""

_CERTIFICATE = "/var/lib/kubernetes/apiserver.crt"
_ACCOUNT_KEY = "/etc/kubernetes/accounts.key"

_CONTAINERD = """\
version = 2
# The first would load a kernel module, and the second writes to /opt.
disabled_plugins = ["io.containerd.snapshotter.v1.aufs", "io.containerd.internal.v1.opt"]

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{image}"
# The host's cgroup has no controllers, and the machine may not let root lower an OOM score.
disable_cgroup = true
restrict_oom_score_adj = true
# A profile would be loaded for the whole machine.
disable_apparmor = true
cni.bin_dir = "{plugins}"
cni.conf_dir = "/etc/kubernetes/cni"
"""

_KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "volumePluginDir": "/var/lib/kubelet/volume-plugins",
    "resolvConf": "",
    "makeIPTablesUtilChains": False,
    # The kubelet does not manage the machine's memory, processors or disks.
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": [],
    "failSwapOn": False,
    "oomScoreAdj": 0,
    "localStorageCapacityIsolation": False,
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"memory.available": "0%"},
}


class KubernetesCluster:
    """Three booted hosts that share a new volume, which is not mounted yet.  Each has a quorum slot.

    control: host0, which runs the control plane and kubectl
    workers: host1 and host2, which run pods
    """

    def __init__(self, directories: Directories) -> None:
        self._directories = directories
        self._volume = LocalCluster.new(directories.state / "volume", _HOSTS)
        assert self._volume.separate is not None
        self._separate = self._volume.separate
        images = [self._volume.meta_image, self._volume.data_image]
        make_volume(*images, separate_slots(self._separate.network, _HOSTS))
        # A fence daemon must see its host's mount, so it has to run in that mount namespace.
        self._separate.create(images, fence_daemons=False)
        self.hosts = [Host(simulated, directories) for simulated in self._separate.hosts]
        fence_command = shlex.quote(str(self._separate.fence_command))
        for host in self.hosts:
            host.write(CONFIG_FILE, f"SCOUTFS_FENCED_RUN={fence_command}\n")
            host.start("scoutfs-fenced")
        self.control = self.hosts[0]
        self.workers = self.hosts[1:]

    def start(self) -> None:
        """Start Kubernetes, and wait until it can run pods."""
        token = secrets.token_hex(16)
        for host in self.hosts:
            host.write("/etc/kubeconfig", _kubeconfig(self.control.address, token))
        self._start_control_plane(token)
        image = self._directories.state / "image.tar"
        write_image(image)
        for host in self.workers:
            self._start_worker(host, str(image))
        for host in self.workers:
            self.await_success(f"kubectl wait --for=condition=Ready node/{host.name}")
        self.await_success("kubectl get serviceaccount/default configmap/kube-root-ca.crt")

    def close(self) -> None:
        """Power the hosts off, and delete the volume.  The pods end with the script's PID namespace."""
        self._volume.remove()
        for host in self.hosts:
            host.reap_services()

    def kubectl(self, *words: str, stdin: str = "") -> str:
        """Run kubectl, which must succeed, and return its output."""
        return self.control.run(shlex.join(["kubectl", *words]), stdin)

    def get(self, *words: str) -> Any:
        """Return the decoded result of `kubectl get`."""
        return json.loads(self.kubectl("get", "--output=json", *words))

    def fenced_rids(self) -> set[str]:
        """Return the rids of all nodes that have been fenced."""
        return {fence.rid for fence in self._separate.fences()}

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        """Wait until a condition is true; fail early if a service exits."""
        deadline = time.monotonic() + DEADLINE
        while not condition():
            for host in self.hosts:
                host.check_services()
            assert time.monotonic() < deadline, f"{what} did not happen within {DEADLINE} s"
            time.sleep(_POLL)

    def await_success(self, command: str, host: Host | None = None) -> None:
        """Repeat a command until it succeeds, by default on the host of the control plane."""
        where = host or self.control
        self.wait(f"success of `{command}` on {where.name}", lambda: where.attempt(command).returncode == 0)

    def _start_control_plane(self, token: str) -> None:
        host = self.control
        host.write("/etc/kubernetes/tokens", f"{token},admin,admin,system:masters\n")
        host.run(f"openssl genrsa -out {_ACCOUNT_KEY} 2048")
        host.start("etcd --data-dir=/var/lib/etcd")
        host.start(
            f"kube-apiserver --etcd-servers=http://localhost:2379 --advertise-address={host.address}"
            " --cert-dir=/var/lib/kubernetes --token-auth-file=/etc/kubernetes/tokens"
            f" --service-account-key-file={_ACCOUNT_KEY} --service-account-signing-key-file={_ACCOUNT_KEY}"
            " --service-account-issuer=https://kubernetes.default.svc --service-cluster-ip-range=10.96.0.0/24"
            " --kubelet-preferred-address-types=InternalIP"
        )
        self.await_success("kubectl get --raw=/readyz")
        common = "--kubeconfig=/etc/kubeconfig --leader-elect=false --secure-port=0"
        host.start(f"kube-scheduler {common}")
        host.start(
            f"kube-controller-manager {common} --root-ca-file={_CERTIFICATE}"
            " --flex-volume-plugin-dir=/var/lib/kubernetes/volume-plugins"
        )

    def _start_worker(self, host: Host, image: str) -> None:
        addresses = {"type": "host-local", "subnet": f"10.88.{host.simulated.nr}.0/24"}
        network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": addresses}]}
        host.write("/etc/kubernetes/cni/pods.conflist", json.dumps(network))
        plugins = self._directories.runtime / "lib/cni"
        host.write("/etc/kubernetes/containerd.toml", _CONTAINERD.format(image=IMAGE, plugins=plugins))
        host.write("/etc/kubernetes/kubelet.json", json.dumps(_KUBELET))
        host.start("containerd --config=/etc/kubernetes/containerd.toml")
        self.await_success("ctr version", host)
        host.run(f"ctr --namespace=k8s.io images import {shlex.quote(image)}")
        host.start(
            f"kubelet --config=/etc/kubernetes/kubelet.json --kubeconfig=/etc/kubeconfig --node-ip={host.address}"
        )


def _kubeconfig(address: str, token: str) -> str:
    """Return the configuration with which all clients reach the API server, as its administrator."""
    server = {"server": f"https://{address}:6443", "insecure-skip-tls-verify": True}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    return json.dumps(config)
