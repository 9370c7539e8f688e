"""`scoutfs metrics`: export statistics about volumes and nodes to Prometheus."""

import errno
import socket
import sys
import time
from collections.abc import Iterable, Sequence
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

lazy import prometheus_client as client
lazy from prometheus_client.core import Metric

from scoutfs.errors import BadValue, ScoutfsError
from scoutfs.host.amounts import parse_number, parse_seconds
from scoutfs.tools.host_names import resolve, split_port
from scoutfs.tools.parser import CommandParser, Omitted
from scoutfs.tools.status.gather import read_reports
from scoutfs.tools.status.report import Thresholds
lazy from scoutfs.tools.metrics.families import families as metric_families

_DESCRIPTION = """\
Print ScoutFS metrics for Prometheus: requests by kind with their latencies, commits, locks, elections, caches,
the space of both devices, errors, missing members.

DIR is a mount point on this host: the command covers all mounts of its volume here.  Without an argument, it covers all
mounts of this host.  Run it as root: other users can read neither the devices nor the archive, so their
scoutfs_status is never 0.
"""
_EPILOG = """\
The command needs the Python package prometheus_client, which `make install` and the packages include.

examples:
  scoutfs metrics
  scoutfs metrics --output /var/lib/prometheus/node-exporter/scoutfs.prom      every minute, from a timer
  scoutfs metrics --listen 127.0.0.1:9791
"""

REQUEST_TIMEOUT = 5.0
"""Seconds after which an idle HTTP client is disconnected, since only one connection is served at a time."""


FRESH = 1.0
"""Seconds for which metrics are cached.  This makes frequent scrapes cheap, and lets a backlog of them drain."""


class Collector:
    """A `prometheus_client` collector that reads the state of the nodes on this host."""

    def __init__(self, target: str | None, timeout: float) -> None:
        self._target = target
        self._timeout = timeout
        self._known: tuple[Metric, ...] = ()
        self._known_at = float("-inf")

    def collect(self) -> Iterable[Metric]:
        """Return all metrics.  If nothing is mounted on this host, the only one is a node count of 0."""
        if time.monotonic() - self._known_at > FRESH:
            self._known = tuple(self._read())
            self._known_at = time.monotonic()
        return self._known

    def _read(self) -> Iterable[Metric]:
        try:
            reports = read_reports(self._target, Thresholds(), self._timeout)
        except ScoutfsError as error:
            if self._target is not None or error.errno != errno.ENOENT:
                raise
            reports = []
        return metric_families(reports)


class _Handler(WSGIRequestHandler):
    timeout = REQUEST_TIMEOUT

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the request log, because scrapes are frequent."""


class _Server(WSGIServer):
    """The HTTP server.  It is single-threaded because reading the nodes' state forks this process."""


class _Server6(_Server):
    address_family = socket.AF_INET6


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status.  Raises ScoutfsError."""
    args = _parser().parse(argv)
    collector = Collector(args.directory, args.timeout)
    if args.listen is not None:
        return _serve(args.listen, collector)
    if args.output is None:
        sys.stdout.write(client.generate_latest(collector).decode())
        return 0
    try:
        client.write_to_textfile(args.output, collector)
    except OSError as error:
        raise ScoutfsError(f"{args.output}: {error.strerror}", error.errno or errno.EIO) from error
    return 0


def _serve(place: tuple[str, int], collector: Collector) -> int:
    address, port = place
    kind = _Server6 if ":" in address else _Server
    try:
        server = make_server(address, port, client.make_wsgi_app(collector), kind, _Handler)
    except OSError as error:
        raise ScoutfsError(f"cannot listen on {address} port {port}: {error.strerror}", error.errno or 0) from error
    with server:
        try:
            server.serve_forever()
        except KeyboardInterrupt:
            return 0
    return 0


def _parser() -> CommandParser:
    parser = CommandParser(prog="scoutfs metrics", description=_DESCRIPTION, epilog=_EPILOG)
    how = parser.add_mutually_exclusive_group()
    how.add_argument(
        "-o", "--output", metavar="FILE", help="replace a file atomically, for the textfile collector of node_exporter"
    )
    how.add_argument("--listen", type=_address, metavar="ADDR:PORT", help="serve the metrics over HTTP until stopped")
    parser.add_argument(
        "-t",
        "--timeout",
        type=parse_seconds,
        default=5.0,
        metavar="DURATION",
        help="maximum time to read all mounts (default 5s)",
    )
    parser.add_mount("directory", "DIR", "mount point of a volume", omitted=Omitted.ALL, accepts_device=True)
    return parser


def _address(text: str) -> tuple[str, int]:
    host, port = split_port(text)
    if not host or not port or not port.isdecimal():
        raise BadValue(f"'{text}' is not ADDRESS:PORT, such as 127.0.0.1:9791 or [::1]:9791")
    number = parse_number(port, most=65535)
    return resolve(host, ["127.0.0.1"]), number
