"""Samba with CTDB: all hosts export one directory, and the cluster lock is on the volume."""

import contextlib
import fcntl
import os
import re
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path

from tests.apps.application import Application, Failed, Site, WrongData, await_ready, run, started
from tests.apps.file_server import contents, exchange_files, make_share, share, stored_files
from tests.apps.programs import feeding

_CTDB = """\
[cluster]
# All nodes must name the same path, but here each has another mount point.
cluster lock = /proc/self/cwd/shared/cluster.lock
node address = {address}
[database]
volatile database directory = {local}/ctdb/var/volatile
persistent database directory = {local}/ctdb/var/persistent
state database directory = {local}/ctdb/var/state
"""
_SAMBA = """\
[global]
clustering = yes
netbios name = cluster
ctdbd socket = {local}/ctdb/run/ctdbd.socket
{directories}
# Samba identifies a file by its device number, which differs between hosts.
vfs objects = fileid
fileid:algorithm = fsid
# Here the hosts share one table of mounts, and the module would wait for the mount of a frozen host.
fileid:mntdir allow = {mount}
[share]
path = {share}
read only = no
guest ok = yes
"""
_SIZE = 200_000
_DIRECTORIES = ("lock directory", "state directory", "cache directory", "pid directory", "private dir", "ncalrpc dir")


class Samba(Application):
    """Each host runs `ctdbd`, `smbd` and `smbclient`."""

    packages = ("ctdb", "samba", "samba-vfs-modules", "smbclient")
    hosts = (0, 1, 2)
    successors = 2

    def prepare(self, site: Site) -> None:
        make_share(site)

    def work(self, site: Site) -> None:
        def get(name: str, target: Path) -> None:
            run(*_client(site, site.host), "-c", f"get {name} {target}", quiet=False)

        with self._servers(site) as smbd:
            if site.host == 0 and not (site.common / "latest-0").exists():  # before the first fault
                _check_share_modes(site, smbd)
            exchange_files(site, partial(_put, site), get, _SIZE)

    @contextlib.contextmanager
    def transaction(self, site: Site, token: str) -> Iterator[None]:
        """Be idle in the middle of an upload.  This host starts first, so it has the cluster lock."""
        pipe = site.local / "pipe"
        # smbclient opens the file on the server before the local one
        with self._servers(site), feeding(pipe, lambda: _put(site, pipe, token)) as source:
            yield
            source.write(contents(token, _SIZE))

    def check(self, site: Site) -> Iterable[str]:
        return stored_files(site, _SIZE)

    @contextlib.contextmanager
    def _servers(self, site: Site) -> Iterator[subprocess.Popen[str]]:
        """Start both servers, and yield `smbd`."""
        self._configure(site)
        with started("ctdbd", "--interactive") as ctdbd:
            await_ready(ctdbd, lambda: _succeeds("ctdb", "runstate", "running"))
            command = ("smbd", "-F", "-l", site.local, "-s", site.local / "smb.conf")
            with started(*command) as smbd:
                await_ready(smbd, lambda: _succeeds(*_client(site, site.host), "-c", "exit"))
                yield smbd

    def _configure(self, site: Site) -> None:
        base = site.local / "ctdb"
        # only in its test mode does CTDB take its paths from the environment
        os.environ.update(CTDB_TEST_MODE="yes", CTDB_BASE=str(base), CTDB_SCRIPT_VARDIR=str(base / "scripts"))
        if base.exists():
            return
        (site.local / "shared").symlink_to(site.shared)
        shutil.copytree("/etc/ctdb", base)
        for name in ("run", "var/volatile", "var/persistent", "var/state"):
            (base / name).mkdir(parents=True)
        (base / "nodes").write_text("".join(f"{site.addresses[nr]}\n" for nr in self.hosts))
        values = {"local": site.local, "address": site.addresses[site.host]}
        (base / "ctdb.conf").write_text(_CTDB.format(**values))
        directories = "\n".join(f"{name} = {site.local / name.split()[0]}" for name in _DIRECTORIES)
        settings = _SAMBA.format(directories=directories, share=share(site), mount=site.shared.parent, **values)
        (site.local / "smb.conf").write_text(settings)


class PingPong(Application):
    """`ping_pong -rw`, the test of CTDB for the locks and the coherence of a cluster filesystem.

    A host acknowledges work only while its data increment equals the number of hosts on which it runs.
    """

    packages = ("ctdb",)
    successors = 3

    def prepare(self, site: Site) -> None:
        (site.shared / "tokens").mkdir()

    def work(self, site: Site) -> None:
        with self._started(site, subprocess.PIPE) as process:
            for increment in _increments(process.stdout):
                if increment == len(self.hosts) - (site.common / "stopped").exists():
                    _touch_token(site, token := site.new_token())
                    site.acknowledge(token)

    @contextlib.contextmanager
    def transaction(self, site: Site, token: str) -> Iterator[None]:
        """Block the output of the program, which holds a lock at all times.  A resumed host would undo SIGSTOP."""
        reading, writing = os.pipe()
        filler = os.write(writing, bytes(fcntl.fcntl(writing, fcntl.F_GETPIPE_SZ)))
        with open(reading) as output, self._started(site, writing) as process:
            os.close(writing)
            # /proc has the process IDs of the machine, not those of this namespace
            (pid,) = Path("/proc/thread-self/children").read_text().split()
            await_ready(process, lambda: "pipe_write" in Path(f"/proc/{pid}/wchan").read_text())
            (site.common / "stopped").touch()
            yield
            (site.common / "stopped").unlink()
            output.read(filler)
            # the first rate may be from before the fence
            increments = _increments(output)
            next(increments)
            next(increments)
            _touch_token(site, token)

    def check(self, site: Site) -> Iterable[str]:
        return os.listdir(site.shared / "tokens")

    def _started(self, site: Site, output: int) -> contextlib.AbstractContextManager[subprocess.Popen[str]]:
        # more locks than processes, including those of failed hosts whose locks are still there
        command = ("ping_pong", "-rw", site.shared / "file", 2 * len(self.hosts) + 1)
        return started(*command, stdout=output, stderr=subprocess.STDOUT)


def _increments(output: Iterable[str]) -> Iterator[int]:
    """Yield the data increment at each report of the rate.  Raises Failed at the first error."""
    increment = 0
    for line in output:
        print(line, end="")
        if found := re.fullmatch(r"data increment = (\d+)\n", line):
            increment = int(found[1])
        elif line.endswith("locks/sec\n"):
            yield increment
        else:
            raise Failed(line)
    raise Failed("ping_pong has ended")


def _touch_token(site: Site, token: str) -> None:
    (site.shared / "tokens" / token).touch()
    run("sync", site.shared / "tokens")


def _client(site: Site, host: int) -> tuple[object, ...]:
    """Return the command of a guest, who waits as long as any fault lasts."""
    return ("smbclient", "-s", site.local / "smb.conf", "-U%", "-t", 600, f"//{site.addresses[host]}/share")


def _put(site: Site, source: Path, name: str) -> None:
    run(*_client(site, site.host), "-c", f"put {source} {name}", quiet=False)
    run("sync", share(site) / name)  # smbclient cannot flush a file


def _succeeds(*command: object) -> bool:
    return subprocess.run(list(map(str, command)), capture_output=True, check=False).returncode == 0


def _check_share_modes(site: Site, smbd: subprocess.Popen[str]) -> None:
    """Check that a file that is open through this host cannot be deleted through another."""
    await_ready(smbd, (site.common / "latest-1").exists)
    (share(site) / "open").touch()
    (share(site) / "open").chmod(0o666)
    other = " ".join(map(str, _client(site, 1)))
    output = run(*_client(site, 0), input=f"open open\n!{other} -c 'del open'\n", quiet=False)
    if "NT_STATUS_SHARING_VIOLATION" not in output:
        raise WrongData(f"another host has deleted a file that is open: {output}")
