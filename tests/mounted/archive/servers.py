"""S3 for tests: SeaweedFS, and a proxy in front of it that drops, delays and falsifies."""

import contextlib
import errno
import http.client
import json
import random
import secrets
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from tests.mounted.cluster import wait_until

KEY, SECRET = "archiver", "not-a-secret"


def conda_program(package: str, program: str) -> str:
    script = Path(__file__).parents[3] / "scripts/conda-program"
    done = subprocess.run([script, package, program], capture_output=True, text=True, timeout=280, check=False)
    if done.returncode == 77:
        pytest.skip(done.stderr)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def s3_client(address: str) -> Any:
    import boto3
    from botocore.config import Config

    config = Config(retries={"total_max_attempts": 1}, request_checksum_calculation="when_required")
    return boto3.Session(KEY, SECRET, region_name="us-east-1").client(
        "s3", endpoint_url=f"http://{address}", config=config
    )


def credentials(directory: Path, secret: str = SECRET) -> dict[str, str]:
    """Write a file of credentials, and return the environment with which boto3 looks nowhere else."""
    (path := directory / "credentials").write_text(
        f"[default]\naws_access_key_id={KEY}\naws_secret_access_key={secret}\n"
    )
    return {"AWS_SHARED_CREDENTIALS_FILE": str(path), "AWS_EC2_METADATA_DISABLED": "true"}


def flipped(data: bytes) -> bytes:
    """Return data with one bit in its middle flipped."""
    at = len(data) // 2
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


def _reserve_ports() -> int:
    """Return the first of four ports that no other SeaweedFS gets until this process exits.

    It also listens on /tmp/seaweedfs-*-PORT.sock, through which servers with equal ports would meet.
    """
    while True:
        port = 10_000 + 4 * secrets.randbelow(2500)
        with socket.socket(socket.AF_UNIX) as claim:
            try:
                claim.bind(f"\0scoutfs-tests-seaweedfs-{port}")
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                claim.detach()
                return port


class SeaweedFS:
    """Server with the bucket `bucket`, on the address `host`, or else on a loopback address of its own."""

    def __init__(self, directory: Path, host: str = "") -> None:
        self._directory = directory
        self._host = host or f"127.{random.randrange(1, 255)}.{random.randrange(256)}.250"
        self._ports = dict(zip(("s3", "master", "volume", "filer"), count(_reserve_ports())))
        self.address = f"{self._host}:{self._ports['s3']}"
        self.client = s3_client(self.address)
        directory.mkdir(exist_ok=True)
        user = {"name": KEY, "credentials": [{"accessKey": KEY, "secretKey": SECRET}], "actions": ["Admin"]}
        (directory / "s3.json").write_text(json.dumps({"identities": [user]}))
        self.start()

    def start(self) -> None:
        options = f"-dir=. -ip={self._host} -ip.bind={self._host} -s3 -s3.config=s3.json -master.peers=none"
        options += " -master.telemetry=false -volume.max=1000 -master.volumeSizeLimitMB=1024 -volume.minFreeSpace=0"
        options += "".join(f" -{name}.port={port}" for name, port in self._ports.items())
        with (self._directory / "log").open("a") as log:
            command = ["setpriv", "--pdeathsig=KILL", conda_program("seaweedfs", "weed"), "server", *options.split()]
            self._process = subprocess.Popen(command, cwd=self._directory, stdout=log, stderr=log)
        try:
            wait_until(self._works, "the start of SeaweedFS", 120)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self.client.close()
        for port in self._ports.values():  # that of gRPC is 10,000 higher
            for path in Path("/tmp").glob(f"seaweedfs-*-[12]{port % 10_000:04}.sock"):
                path.unlink(missing_ok=True)

    def _works(self) -> bool:
        from botocore.exceptions import BotoCoreError, ClientError

        assert self._process.poll() is None, (self._directory / "log").read_text()[-2000:]
        with contextlib.suppress(BotoCoreError, ClientError):
            self.client.create_bucket(Bucket="bucket")
        with contextlib.suppress(BotoCoreError, ClientError):
            return bool(self.client.put_object(Bucket="bucket", Key="probe", Body=secrets.token_bytes(10_000)))
        return False


@dataclass
class Exchange:
    """Request, and later its response.  A fault may change both, wait, or raise ConnectionError."""

    method: str
    path: str
    body: bytes
    status: int = 0
    user_agent: str = ""

    def refuse(self, status: int, code: str) -> None:
        self.status, self.body = status, f"<Error><Code>{code}</Code><Message>no</Message></Error>".encode()

    def falsify(self) -> None:
        self.body = flipped(self.body)


class Proxy(ThreadingHTTPServer):
    """Proxy that calls `fault` before each request goes on, and again with the response."""

    def __init__(self, upstream: str, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), _Handler)
        self.upstream, self.url = upstream, f"http://127.0.0.1:{self.server_port}"
        self.fault: Callable[[Exchange], object] = lambda exchange: None

    @contextlib.contextmanager
    def serving(self) -> Iterator[Proxy]:
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        with self:
            try:
                yield self
            finally:
                self.shutdown()

    @contextlib.contextmanager
    def failing(self, fault: Callable[[Exchange], object]) -> Iterator[None]:
        before, self.fault = self.fault, fault
        try:
            yield
        finally:
            self.fault = before


class _Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    server: Proxy

    def handle(self) -> None:
        with contextlib.suppress(OSError, http.client.HTTPException):
            super().handle()

    def _forward(self) -> None:
        length, headers = int(self.headers.get("Content-Length", 0)), []
        exchange = Exchange(self.command, self.path, self.rfile.read(length), user_agent=self.headers["User-Agent"])
        if len(exchange.body) < length:
            raise ConnectionError
        self.server.fault(exchange)
        if not exchange.status:
            del self.headers["Expect"]
            with contextlib.closing(http.client.HTTPConnection(self.server.upstream, timeout=60)) as upstream:
                upstream.request(self.command, self.path, exchange.body, dict(self.headers))
                response = upstream.getresponse()
                exchange.status, exchange.body, headers = response.status, response.read(), response.getheaders()
            self.server.fault(exchange)
        self.send_response_only(exchange.status)
        for name, value in headers:
            if name.lower() not in ("content-length", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("Content-Length", str(len(exchange.body)))
        self.end_headers()
        self.wfile.write(exchange.body)

    do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = _forward
