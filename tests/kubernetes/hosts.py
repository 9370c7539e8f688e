"""Simulated hosts of `scoutfs cluster` that also have their own mount table, so that each can run a kubelet."""

import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from scoutfs.tools.cluster.hosts import SeparateHost

DEADLINE = 300
"""Seconds allowed for a command or a wait."""

_BOOT = Path(__file__).with_name("boot-host")
_JOIN_CGROUP = 'echo 0 >"$0/cgroup.procs" && exec "$@"'


@dataclass(frozen=True)
class Directories:
    """The directories that scripts/test-kubernetes has prepared.

    runtime: the programs of Kubernetes and containerd, laid out like /usr
    logs: the output of each service; kept after the run
    state: the volume and the state of its nodes; deleted after the run
    cgroup: the parent of the hosts' cgroups; deleted after the run
    """

    runtime: Path
    logs: Path
    state: Path
    cgroup: Path

    @classmethod
    def from_environment(cls) -> Directories:
        """Return the directories of this run.  Fails outside the script, which alone can clean up."""
        assert "SCOUTFS_KUBERNETES_DIR" in os.environ, "run make test-kubernetes"
        work, state, cgroup = (Path(os.environ[f"SCOUTFS_KUBERNETES_{name}"]) for name in ("DIR", "STATE", "CGROUP"))
        return cls(work / "runtime", work / "logs", state, cgroup)


class Host:
    """A booted host with its own mount, network, UTS and cgroup namespaces.

    simulated: the host's network and devices, and their faults
    """

    def __init__(self, simulated: SeparateHost, directories: Directories) -> None:
        self.simulated = simulated
        self.name = f"host{simulated.nr}"
        self.address = simulated.address
        self._logs = directories.logs
        programs = [Path(sys.executable).parent, directories.runtime / "bin", directories.runtime / "sbin"]
        # Nothing is inherited: a proxy or the KUBECONFIG of a real cluster must not reach these programs.
        self._environment = simulated.environment | {
            "PATH": ":".join(map(str, [*programs, "/usr/sbin", "/usr/bin"])),
            "HOME": "/run",
            "TMPDIR": "/run",
            "SCOUTFS_CLUSTER_HOST": str(simulated.nr),
            "KUBECONFIG": "/etc/kubeconfig",
        }
        cgroup = directories.cgroup / self.name
        cgroup.mkdir()
        join_cgroup = ["sh", "-c", _JOIN_CGROUP, str(cgroup)]
        unshare = ["unshare", "--mount", "--uts", "--cgroup"]
        boot = subprocess.Popen(
            [*join_cgroup, *simulated.prefix, *unshare, _BOOT, self.name, directories.state, directories.logs],
            env=self._environment,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        assert boot.stdout is not None
        with boot.stdout:
            assert boot.stdout.readline() == b"ready\n", f"{self.name} failed to boot"
        self._services = {"boot": boot}
        self._shell = [*join_cgroup, "nsenter", f"--target={boot.pid}", "--mount", "--net", "--uts", "--cgroup"]
        self._shell += ["bash", "-e", "-o", "pipefail", "-c"]

    def attempt(self, script: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run shell commands until one fails, and return the result."""
        return subprocess.run(
            [*self._shell, script],
            env=self._environment,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=DEADLINE,
            check=False,
        )

    def run(self, script: str, stdin: str = "") -> str:
        """Run shell commands that must succeed, and return their output."""
        done = self.attempt(script, stdin)
        assert done.returncode == 0, f"{self.name}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    def write(self, path: str, text: str) -> None:
        """Create or replace a file that only root can read, and its directory."""
        self.run(f"umask 077; mkdir -p {os.path.dirname(path)}; cat >{path}", text)

    def start(self, command: str) -> None:
        """Start a service, which logs to HOST-PROGRAM.log."""
        program = command.split()[0]
        with (self._logs / f"{self.name}-{program}.log").open("a") as log:
            self._services[program] = subprocess.Popen(
                [*self._shell, f"exec {command}"],
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def check_services(self) -> None:
        """Fail if a service has exited."""
        exited = [program for program, process in self._services.items() if process.poll() is not None]
        assert not exited, f"{exited} exited on {self.name}: see {self._logs}"

    def reap_services(self) -> None:
        """Wait for the services to exit, after the host has been powered off."""
        for process in self._services.values():
            process.wait(DEADLINE)
