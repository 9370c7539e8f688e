"""The pods of the scenarios: those of the shipped counter, and others that run one script."""

import contextlib
import json
import re
import shlex
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from tests.kubernetes.cluster import KubernetesCluster
from tests.kubernetes.hosts import Host
from tests.kubernetes.image import IMAGE

_SECRET = "sesame"


@dataclass(frozen=True)
class Pod:
    """A pod with one container."""

    cluster: KubernetesCluster
    name: str

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run shell commands in the container until one fails, and return the result."""
        return self.cluster.control.attempt(self._exec(script))

    def run(self, script: str) -> str:
        """Run shell commands in the container, which must succeed, and return their output."""
        return self.cluster.control.run(self._exec(script))

    def log(self) -> str:
        """Return the output of the container."""
        return self.cluster.kubectl("logs", self.name)

    def status(self) -> Any:
        """Return the pod's status, as the API server has it."""
        return self.cluster.get("pod", self.name)["status"]

    def await_phase(self, phase: str) -> None:
        """Wait until the pod is in a phase, such as Running."""
        self.cluster.wait(f"phase {phase} of {self.name}", lambda: self.status()["phase"] == phase)

    def _exec(self, script: str) -> str:
        return shlex.join(["kubectl", "exec", self.name, "--", "sh", "-ec", script])


class CounterPod(Pod):
    """A pod of counter.yaml."""

    def acknowledged(self) -> list[int]:
        """Return the numbers that the pod has reported as durable, in order."""
        return [int(number) for number in re.findall(r"^counted (\d+)", self.log(), re.MULTILINE)]

    def await_progress(self, increments: int = 3) -> None:
        """Wait until the pod has acknowledged this many more increments."""
        goal = len(self.acknowledged()) + increments
        self.cluster.wait(f"{increments} increments by {self.name}", lambda: len(self.acknowledged()) >= goal)

    def check_secret(self) -> None:
        """Check that the Secret is mounted, in the pod's first container: a restart would mount it again."""
        assert self.run("cat /data/secret/word") == _SECRET
        assert "Read-only file system" in self.attempt("touch /data/secret/leak").stderr
        (container,) = self.status()["containerStatuses"]
        assert container["restartCount"] == 0


def counter_pod(cluster: KubernetesCluster, host: Host) -> CounterPod:
    """Wait until a pod of the counter has been assigned to a host, and return it."""
    selectors = ["--selector=app=counter", f"--field-selector=spec.nodeName={host.name}"]
    cluster.wait(f"a counter on {host.name}", lambda: cluster.get("pods", *selectors)["items"])
    (found,) = cluster.get("pods", *selectors)["items"]
    return CounterPod(cluster, found["metadata"]["name"])


@contextlib.contextmanager
def script_pod(cluster: KubernetesCluster, name: str, host: Host, claim: str, script: str) -> Iterator[Pod]:
    """Yield a running pod whose first process is `script`, as root, with a claim at /data.  It is never restarted."""
    container = {
        "name": name,
        "image": IMAGE,
        "command": ["sh", "-ec", script],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }
    spec = {
        "nodeName": host.name,
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "containers": [container],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
    }
    manifest = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
    cluster.kubectl("create", "--filename=-", stdin=json.dumps(manifest))
    pod = Pod(cluster, name)
    pod.await_phase("Running")
    yield pod
    cluster.kubectl("delete", "pod", name)
