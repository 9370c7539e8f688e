"""The commands of docs/how-to/virtual-machines.md, run on separate hosts with a libvirt daemon each.

On the page, `a# COMMAND` runs on host a, and the lines below it are parts of its output.  A command must succeed unless
such a line is one of `_REFUSALS`.

The hosts share one root filesystem.  So their daemons are session daemons of an unprivileged user, which reach each
other by Unix sockets, and the path of the volume differs between them.
"""

import os
import re
import shutil
import subprocess
import tempfile
import uuid
from pathlib import Path

from tests.apps.application import AS_NOBODY, NOBODY, Failed
from tests.mounted.cluster import wait_until
from tests.mounted.hosts import Hosts, hosts_in

NAME = "virtual-machines"
PACKAGES = ("libvirt-clients", "libvirt-daemon", "libvirt-daemon-driver-qemu", "qemu-system-x86", "qemu-utils")

_PAGE = Path(__file__).parents[2] / "docs/how-to" / f"{NAME}.md"
_STEP = re.compile(r"^    (?:\((\w) loses power\)|(\w)# (.*)((?:\n    (?!\w# |\().*)*))", re.MULTILINE)
_REFUSALS = ('Failed to get "write" lock', "Migration without shared storage is unsafe")
_TIMEOUT = 240.0


def follow_the_page(*, has_intent_log: bool = True) -> int:
    """Run all commands, and return their number.  Raises Failed at the first difference; the logs then stay."""
    page = _PAGE.read_text()
    (option,) = re.findall(r"Mount the volume with `(.*?)`", page)
    (domain,) = re.findall(r"```xml\n(.*?)```", page, re.DOTALL)
    steps = _STEP.findall(page)
    directory = Path(tempfile.mkdtemp(prefix="scoutfs-vm.")).resolve()
    directory.chmod(0o755)
    with hosts_in(directory, options=[option], has_intent_log=has_intent_log) as hosts:
        hosts.start()
        top = hosts.mounts[0].directory
        os.chown(top, NOBODY, NOBODY)
        named = {name: _Hypervisor(hosts, nr, name, domain) for nr, name in enumerate("ab")}
        for dead, name, command, output in steps:
            if dead:
                hosts[named[dead].nr].power_off()
                continue
            for other in named.values():
                command = command.replace(f"qemu+ssh://{other.name}/system", other.destination)
            done, expected = named[name].run(command), [line.strip() for line in output.splitlines()[1:]]
            said, is_refused = done.stdout + done.stderr, any(line in _REFUSALS for line in expected)
            if bool(done.returncode) != is_refused or not all(_says(said, line) for line in expected):
                raise Failed(
                    f"{name}# {command}: status {done.returncode}, {said!r}, not {expected}; logs: {directory}"
                )
        if len({path.stat().st_ino // 1024 for path in top.iterdir() if path.is_file()}) != 2:
            raise Failed(f"the two images share a cluster lock; logs: {directory}")
    shutil.rmtree(directory)
    return len(steps)


def _says(output: str, words: str) -> bool:
    return re.search(rf"(?<!\S){re.escape(words)}(?!\S)", output) is not None


class _Hypervisor:
    """A host with a running libvirt daemon, which ends with the host.

    destination: arguments of `virsh migrate` for a migration to this host
    """

    def __init__(self, hosts: Hosts, nr: int, name: str, domain: str) -> None:
        self.nr, self.name, self._commands = nr, name, hosts.clusters[nr]
        self._top, home = str(hosts.mounts[nr].directory), hosts.directory / name
        self._domain, socket = home / "vm.xml", home / "libvirt/libvirt-sock"
        settings = home / ".config/libvirt"
        settings.mkdir(parents=True)
        (settings / "libvirtd.conf").write_text(f'host_uuid = "{uuid.uuid4()}"\n')
        (settings / "qemu.conf").write_text('stdio_handler = "file"\n')
        # libvirt refuses a migration whose definitions have different UUIDs
        local = domain.replace("<name>", f"<uuid>{uuid.UUID(int=1)}</uuid><name>").replace("/mnt", self._top)
        self._domain.write_text(local.replace("'kvm'", "'qemu'"))
        for path in home, *home.rglob("*"):
            os.chown(path, NOBODY, NOBODY)
        self.destination = f"'qemu+unix:///session?socket={socket}' tcp://{hosts[nr].address} --xml {self._domain}"
        variables = (f"HOME={home}", f"XDG_RUNTIME_DIR={home}", "PATH=/usr/sbin:/usr/bin", "LIBVIRT_AUTOSTART=0")
        self._shell = (*AS_NOBODY, "env", "-i", "-C", "/", *variables, "sh", "-c")
        named = ("unshare", "--uts", "sh", "-c", f'hostname {name} && exec "$@"', "-")
        self._commands.start(*named, *self._shell, f"exec libvirtd 2>{home}/log")
        wait_until(socket.exists, f"libvirtd on {name}", _TIMEOUT)

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        """Run a command of the page."""
        local = command.replace("/mnt/vm.xml", str(self._domain)).replace(" /mnt", f" {self._top}")
        return self._commands.run(*self._shell, local, timeout=_TIMEOUT, check=False)
