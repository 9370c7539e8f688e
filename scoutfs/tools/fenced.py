"""`scoutfs-fenced`: the daemon that runs the administrator's fence command for servers on this host (spec 02 §6.5).

The configuration file and the command's interface are the same as for the kernel module's daemon.  Only the watched
directory differs: user-space nodes publish their requests in `/run/scoutfs/*/fence/*`.
"""

import argparse
import contextlib
import errno
import filecmp
import ipaddress
import os
import re
import signal
import subprocess
import sys
import sysconfig
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NoReturn

from scoutfs.errors import BadValue, ScoutfsError
from scoutfs.fencing.daemon import address_file, announce
from scoutfs.format.block import FormatError
from scoutfs.host.amounts import parse_seconds
from scoutfs.host.background_log import never_blocking
from scoutfs.host.paths import run_directory, walked_once
from scoutfs.host.service_manager import notify_service_manager
from scoutfs.host.standard_streams import open_missing_streams
from scoutfs.host.threads import NoThread, start_thread
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.btree import Btree, Root
from scoutfs.metadata.mounts import NO_ADDRESS, node_addresses
from scoutfs.storage import Device
from scoutfs.storage.confirmations import confirm
from scoutfs.tools.fence_agents import FAILOVER_TIME, FenceTable
from scoutfs.tools.fence_table import canonical
from scoutfs.tools.host_names import resolve
from scoutfs.tools.offline.super_blocks import read_meta_super
from scoutfs.tools.parser import CommandParser

CONFIG_FILE = "/etc/scoutfs/scoutfs-fenced.conf"
DELAY = 2.0
"""Default polling interval in seconds."""

ANSWER_TIME = 5.0
"""Timeout in seconds for accessing a node's control files, so that one hung node does not block the others."""

_PREFIX = "SCOUTFS_FENCED_"
_STDOUT = 1
_STDERR = 2
_CONFIG_TIME = 30.0
_RUNS_TABLE = b"scoutfs-fenced --table"
"""The words by which `fence-agent` is recognized.  Any other command cannot be checked without fencing a host."""
_RID = re.compile(r"[0-9a-f]{16}")

_EPILOG = f"""\
The configuration file is {CONFIG_FILE}, or the file that the variable
{_PREFIX}CONFIG_FILE names; see scoutfs-fenced(8).

exit status: 0 if stopped by a signal, 1 if the configuration is missing or invalid, a check fails or a node was
not fenced, 64 for a usage error

examples:
  scoutfs-fenced --check
  scoutfs-fenced --test 0123456789abcdef 192.168.1.2
  systemctl enable --now scoutfs-fenced
"""
_SOURCE = r"""
_fenced_unknown=
trap 'case $? in 126|127) _fenced_unknown=${_fenced_unknown:-$LINENO};; esac' ERR
source "$1" >&2
{
    printf '%s\0' "$_fenced_unknown"
    for name in "${!SCOUTFS_FENCED_@}"; do printf '%s=%s\0' "$name" "${!name}"; done
    printf '\0'
    /usr/bin/env -0
} >&"$2"
"""
_RUN = 'exec "$1" $2'


@dataclass(frozen=True, slots=True)
class Config:
    """Settings from the configuration file.

    delay: polling interval in seconds
    command, arguments: the fence command and its arguments
    variables: all SCOUTFS_FENCED_* variables
    environment: the exported variables, which the command inherits
    faults: mistakes in the file that do not keep the daemon from running
    """

    delay: float
    command: str
    arguments: str
    variables: Mapping[str, str]
    environment: Mapping[str, str]
    faults: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class PendingFence:
    """A fence request that has not been answered yet.  `server` is the name of the node that made it."""

    directory: Path
    server: str
    rid: str
    address: str
    reason: str


def main(argv: Sequence[str] | None = None) -> int:
    """Run the daemon and return its exit status: 1 if the configuration is missing or invalid."""
    open_missing_streams()
    arguments = _parser().parse(argv)
    if arguments.table:
        return _fence_by_table(arguments.table)
    path = Path(os.environ.get(_PREFIX + "CONFIG_FILE") or CONFIG_FILE).absolute()
    if arguments.check:
        arguments.check = [str(Path(device).absolute()) for device in arguments.check]
    # Relative paths in the settings and the table must mean the same for a check, a test and the service.
    with contextlib.chdir(path.parent if os.access(path, os.R_OK) else "/"):
        return _run(arguments, str(path))


def _run(arguments: argparse.Namespace, path: str) -> int:
    try:
        _log(f"reading config file {path}")
        config = load_config(path)
    except ScoutfsError as error:
        _log_error(str(error))
        return 1
    for name, value in config.variables.items():
        _log(f"    config var {name}={value}")
    if arguments.check is not None:
        return 1 if _log_errors(_problems(config, arguments.check)) else 0
    _log_errors(_problems(config, None))
    if arguments.test:
        rid, address = arguments.test
        return _test(config, rid, address)
    signal.signal(signal.SIGHUP, lambda *_: _log("SIGHUP ignored: restart the daemon to reload its configuration"))
    signal.signal(signal.SIGTERM, _exit_quietly)
    # A script starts its background jobs with SIGINT ignored; respect that.
    if signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
        signal.signal(signal.SIGINT, _exit_quietly)
    daemon = Daemon(config, run_directory())
    if arguments.once:
        return 0 if daemon.service_all() else 1
    try:
        announce()
    except OSError as error:
        _log_error(
            f"cannot lock a file in {run_directory()}: {error.strerror}: nodes will warn that no daemon is running"
        )
    try:
        # Fencing must go on even if the reader of the log stalls.
        with never_blocking(_STDOUT), never_blocking(_STDERR):
            notify_service_manager("READY=1")
            while True:
                time.sleep(config.delay)
                daemon.service_all()
    except NoThread as error:
        _log_error(str(error))
        return 1


def load_config(path: str) -> Config:
    """Source the configuration file with bash; raises ScoutfsError if it is invalid."""
    if not os.path.isfile(path) or not os.access(path, os.R_OK):
        raise ScoutfsError(f"config file {path} is not a readable file, see scoutfs-fenced(8)")
    variables, environment, unknown_line = _source(path)
    given = variables.get(_PREFIX + "DELAY") or f"{DELAY:g}"
    try:
        delay = parse_seconds(given, most=3600)
    except BadValue as error:
        raise ScoutfsError(f"{path}: SCOUTFS_FENCED_DELAY={given} is not a valid interval: {error}") from error
    command = variables.get(_PREFIX + "RUN", "")
    if not command:
        raise ScoutfsError(f"{path}: SCOUTFS_FENCED_RUN is not set: it must be the path of the fence command")
    if not os.path.isfile(command) or not os.access(command, os.X_OK):
        raise ScoutfsError(f"{path}: SCOUTFS_FENCED_RUN={command} is not an executable file")
    shown = {_PREFIX + "CONFIG_FILE": path, _PREFIX + "DELAY": given, _PREFIX + "RUN_ARGS": "", **variables}
    faults = []
    if unknown_line:
        remedy = "write NAME=VALUE without spaces around =, and quote a value with spaces"
        faults.append(f"{path}:{unknown_line}: bash cannot run this line: {remedy}")
    if delay >= FAILOVER_TIME:
        text = f"a new leader waits only {FAILOVER_TIME:.0f} seconds for a fence: use {DELAY:g}"
        faults.append(f"{path}: SCOUTFS_FENCED_DELAY={given}, but {text}")
    return Config(delay, command, shown[_PREFIX + "RUN_ARGS"], dict(sorted(shown.items())), environment, tuple(faults))


class Daemon:
    """The fence daemon, which handles the requests published below `directory` one at a time."""

    def __init__(self, config: Config, directory: Path) -> None:
        self._config = config
        self._directory = directory
        self._unresponsive: dict[str, threading.Thread] = {}
        """{node name: thread} for the threads that timed out while accessing a node's control files."""

    def service_all(self) -> bool:
        """Handle all pending requests; return True if every fence succeeded."""
        fenced = True
        for name in self._nodes():
            for directory in self._with_timeout(name, partial(self._directories, name)) or ():
                # Read each request just before handling it: it may have gone away while earlier ones were handled.
                request = self._with_timeout(name, partial(read_request, directory, name))
                if request is not None:
                    fenced = self.service(request) and fenced
        return fenced

    def service(self, request: PendingFence) -> bool:
        """Run the fence command for a request and report the result to the server; return True on success."""
        _log(f"server {request.server} fencing rid {request.rid} at IP {request.address} for {request.reason}")
        started = time.monotonic()
        status = run_command(self._config, request.rid, request.address)
        took = f"after {time.monotonic() - started:.1f} s"
        if status == 0:
            _log(f"fenced rid {request.rid}: {self._config.command} succeeded {took}")
        else:
            _log_error(f"failed to fence rid {request.rid}: {self._config.command} {_ending(status)} {took}")
        result = request.directory / ("fenced" if status == 0 else "error")
        self._with_timeout(request.server, partial(_write_result, result))
        return status == 0

    def metadata_devices(self) -> set[str]:
        """Return the paths of the metadata devices of the nodes on this host."""
        files = {name: self._directory / name / "mount_options" / "metadev_path" for name in self._nodes()}
        return {path for name, file in files.items() if (path := self._with_timeout(name, partial(_read, file)))}

    def _nodes(self) -> list[str]:
        try:
            return sorted(os.listdir(self._directory))
        except OSError:
            return []  # Nothing has been mounted on this host yet.

    def _directories(self, name: str) -> list[Path]:
        try:
            return sorted((self._directory / name / "fence").iterdir())
        except OSError:
            return []  # Not a quorum member, already unmounted, or a stale link.

    def _with_timeout[Result](self, name: str, access: Callable[[], Result]) -> Result | None:
        """Call `access`, which uses the control files of node `name`, in a thread.  Return None if it times out.

        The timeout keeps a hung node from blocking the requests of other nodes.
        """
        blocked = self._unresponsive.get(name)
        if blocked is not None and blocked.is_alive():
            return None
        results: list[Result] = []
        try:
            thread = start_thread(lambda: results.append(access()))
        except NoThread as error:
            _log_error(f"{error}: the requests of node {name} are delayed")
            return None
        thread.join(ANSWER_TIME)
        if thread.is_alive():
            self._unresponsive[name] = thread
            _log_error(f"node {name} is not responding: its fence requests are delayed")
            return None
        if blocked is not None:
            del self._unresponsive[name]
            _log(f"node {name} is responding again")
        return results[0] if results else None


def read_request(directory: Path, server: str) -> PendingFence | None:
    """Read the fence request in `directory`.  Return None if it is gone, already answered, or invalid."""
    try:
        with walked_once(directory) as opened:
            texts = {name: _read(opened / name) for name in ("fenced", "error", "rid", "reason")}
            address = _read(address_file(opened))
    except OSError:
        return None
    if texts["fenced"] != "0" or texts["error"] != "0":
        return None
    request = PendingFence(directory, server, texts["rid"], address, texts["reason"])
    return request if _is_valid(request) else None


def run_command(config: Config, rid: str, address: str) -> int:
    """Run the fence command and return its exit status, which is negative if a signal killed it."""
    environment = {**config.environment, _PREFIX + "REQ_RID": rid, _PREFIX + "REQ_IP": address}
    # `fence-agent` runs this program again, even if it was started by its full path.
    environment["PATH"] = os.pathsep.join([*os.get_exec_path(environment), sysconfig.get_path("scripts")])
    command = ["bash", "-c", _RUN, "scoutfs-fenced", config.command, config.arguments]
    try:
        return subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, check=False).returncode
    except OSError as error:
        _log_error(f"cannot run bash: {error.strerror}")
        return 127


def _parser() -> CommandParser:
    parser = CommandParser(
        prog="scoutfs-fenced",
        description="Run a fence command for each node that a ScoutFS server on this host needs fenced.",
        epilog=_EPILOG,
    )
    group = parser.add_mutually_exclusive_group()
    group.add_argument(
        "--check",
        nargs="*",
        metavar="META-DEVICE",
        help="report what would make a fence fail, for the mounted volumes and these, and exit; switches nothing off",
    )
    group.add_argument("--table", metavar="FILE", help="act as the fence command, with the agents in this table")
    group.add_argument(
        "--once", action="store_true", help="handle the pending requests and exit; status 1 if a node was not fenced"
    )
    group.add_argument(
        "--test",
        nargs=2,
        metavar=("RID", "ADDRESS"),
        help="run the fence command as for a request, print PASS or FAIL, and exit; this really fences the host",
    )
    return parser


def _fence_by_table(path: str) -> int:
    rid = os.environ.get(_PREFIX + "REQ_RID", "")
    try:
        address = canonical(os.environ.get(_PREFIX + "REQ_IP", ""))
    except BadValue:
        address = ""
    try:
        if not address or not _RID.fullmatch(rid):
            raise ScoutfsError(f"{_PREFIX}REQ_RID and {_PREFIX}REQ_IP must name a node: use 'scoutfs-fenced --test'")
        return 0 if FenceTable(path, os.environ).fence(rid, address) else 1
    except ScoutfsError as error:
        _log_error(str(error))
        return 1


def _problems(config: Config, devices: Sequence[str] | None) -> Iterator[str]:
    """Yield what would make a fence fail.

    devices: the metadata devices of volumes besides the mounted ones; None to ask neither devices nor agents
    """
    yield from config.faults
    try:
        with open(config.command, "rb") as command:
            start = command.read(1 << 16)
        if start.startswith(b"#!"):
            yield from _interpreter_problems(config.command, start)
        if _RUNS_TABLE not in start:
            if devices is not None:
                _log_error(f"{config.command} has no table, so only a fence can show whether it works: use --test")
            return
        if len(config.arguments.split()) != 1:
            raise ScoutfsError(f"{_PREFIX}RUN_ARGS must be the path of the table, without spaces")
        table = FenceTable(config.arguments.strip(), config.environment, config.delay)
    except (OSError, ScoutfsError) as error:
        yield str(error)
        return
    if devices is None:
        yield from table.faults()
        return
    hosts: dict[str, str] = {}
    for device in sorted({*devices, *Daemon(config, run_directory()).metadata_devices()}):
        try:
            hosts |= _hosts_of(device)
        except (ScoutfsError, FormatError) as error:
            yield f"cannot list the hosts of a volume: {error}"
    if not hosts and not devices:
        _log("no mounted volume needs the daemon: add META-DEVICE to find members without a line")
    yield from table.check(hosts)


def _interpreter_problems(command: str, start: bytes) -> Iterator[str]:
    line = os.fsdecode(start[2:].partition(b"\n")[0])
    if line.endswith("\r"):
        yield f"{command} has the line ends of Windows, so it cannot run: convert it with dos2unix"
    elif line.split() and not os.access(line.split()[0], os.X_OK):
        yield f"{command} needs {line.split()[0]}, which is not an executable file"


def _hosts_of(path: str) -> dict[str, str]:
    """Return {address: description} for the members and nodes of a volume that relies on the daemon."""
    with Device.open(path) as device:
        super_block = read_meta_super(device)
        if super_block.uses_reservations:
            return {}
        clients = Btree(BlockReader(device, super_block.fsid), Root.of(super_block.raw.mounted_clients))
        hosts = dict.fromkeys(node_addresses(clients).values(), f"which has mounted {path}")
    hosts.pop(NO_ADDRESS, None)
    return hosts | {slot.address: f"a member of {path}" for slot in super_block.quorum_config.slots.values()}


def _test(config: Config, rid: str, host: str) -> int:
    if not _RID.fullmatch(rid):
        _log_error(f"'{rid}' must be 16 hexadecimal digits")
        return 1
    try:
        address = resolve(host)
    except BadValue as error:
        _log_error(str(error))
        return 1
    status = run_command(config, rid, address)
    _log(f"{'PASS' if status == 0 else 'FAIL'}: {config.command} {_ending(status)}")
    return 0 if status == 0 else 1


def _source(path: str) -> tuple[dict[str, str], dict[str, str], str]:
    """Source the configuration file with bash.

    Return the SCOUTFS_FENCED_* variables, the exported ones, and the number of a line with an unknown command or "".
    """
    try:
        # bash would take a byte order mark and carriage returns for parts of names and values.
        text = Path(path).read_text(encoding="utf-8-sig", errors="surrogateescape")
        if "\0" in text:
            raise ScoutfsError(f"{path} is not plain text: save it in UTF-8")
        # Use a file rather than a pipe, which a background process started by the configuration would keep open.
        with tempfile.TemporaryFile() as output, tempfile.NamedTemporaryFile() as copy:
            copy.write(text.encode(errors="surrogateescape"))
            copy.flush()
            # A script can find its neighbors only under its own name.
            script = os.path.abspath(path) if filecmp.cmp(path, copy.name, shallow=False) else copy.name
            checked = subprocess.run(
                ["bash", "-n", script], capture_output=True, errors="replace", timeout=_CONFIG_TIME, check=False
            )
            if checked.returncode:
                raise ScoutfsError(
                    f"{path} is not valid bash: {' '.join(checked.stderr.replace(script, path).split())}"
                )
            command = ["bash", "-c", _SOURCE, "scoutfs-fenced", script, str(output.fileno())]
            subprocess.run(
                command, stdin=subprocess.DEVNULL, pass_fds=[output.fileno()], timeout=_CONFIG_TIME, check=False
            )
            output.seek(0)
            variables, separator, exported = output.read().decode(errors="replace").partition("\0\0")
    except subprocess.TimeoutExpired as error:
        raise ScoutfsError(f"{path}: reading it took longer than {_CONFIG_TIME:.0f} s") from error
    except OSError as error:
        raise ScoutfsError(f"cannot run bash to read {path}: {error.strerror}") from error
    if not separator:
        raise ScoutfsError(f"{path}: the file must not exit the shell that reads it")
    return _assignments(variables), _assignments(exported), variables.partition("\0")[0]


def _assignments(text: str) -> dict[str, str]:
    return dict(line.split("=", 1) for line in text.split("\0") if "=" in line)


def _read(path: Path) -> str:
    with contextlib.suppress(OSError):
        return path.read_text(errors="replace").strip()
    return ""


def _write_result(path: Path) -> None:
    try:
        fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
        try:
            os.write(fd, b"1\n")
        finally:
            os.close(fd)
    except OSError as error:
        # Any other error means that the request is gone: the node has been reclaimed, or the server has stopped.
        if error.errno == errno.EROFS and path.name == "fenced":
            _confirm(path.parent)


def _confirm(request: Path) -> None:
    """Record a successful fence as a confirmation on the metadata device.

    This is needed if the leader is mounted with `ro`: Linux then rejects all writes, even to the control files.
    """
    try:
        meta = (request.parent.parent / "mount_options" / "metadev_path").read_bytes().removesuffix(b"\n")
        with Device.open(os.fsdecode(meta), writable=True) as device:
            super_block = read_meta_super(device)
            confirm(device, super_block.fsid, super_block.quorum_config, [int(request.name, 16)])
    except (OSError, ValueError, ScoutfsError) as error:
        _log_error(f"cannot report the fence of rid {request.name} to a read-only mount: {error}")


def _is_valid(request: PendingFence) -> bool:
    with contextlib.suppress(ValueError):
        ipaddress.ip_address(request.address)
        # Reject IPv6 scopes, which can contain arbitrary text.
        return "%" not in request.address and _RID.fullmatch(request.rid) is not None
    return False


def _ending(status: int) -> str:
    return f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"


def _exit_quietly(number: int, frame: object) -> NoReturn:
    raise SystemExit(0)


def _log(text: str) -> None:
    # Fencing must go on even if the log's disk is full.
    with contextlib.suppress(OSError):
        print(f"[{_now()}] {text}", flush=True)


def _log_error(text: str) -> None:
    with contextlib.suppress(OSError):
        print(f"[{_now()}] {text}", file=sys.stderr, flush=True)


def _log_errors(texts: Iterator[str]) -> int:
    """Log each text as soon as it is known, and return their number."""
    count = 0
    for text in texts:
        _log_error(text)
        count += 1
    return count


def _now() -> str:
    seconds, nanoseconds = divmod(time.time_ns(), 1_000_000_000)
    return f"{time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(seconds))}.{nanoseconds:09d}"


if __name__ == "__main__":
    sys.exit(main())
