"""An S3 server on loopback with the documented rules of AWS and Cloudflare R2, whose requests a test can make fail."""

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from urllib.parse import parse_qsl, urlsplit


class Refusal(Exception):
    """HTTP status and S3 error code."""


@dataclass
class Request:
    """Request, and how to answer it.  A rule may change it, or raise Refusal or ConnectionError."""

    operation: str
    key: str
    query: dict[str, str]
    headers: dict[str, str]
    body: bytes
    loses_response: bool = False
    breaks_after: int | None = None
    """Number of bytes of the response's body after which the connection is closed."""
    response_headers: dict[str, str] = field(default_factory=lambda: {"Date": formatdate(usegmt=True), "ETag": "tag"})


class ScriptedBucket(ThreadingHTTPServer):
    """Bucket that passes each request to `rule` before it acts."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.rule: Callable[[Request], object] = lambda request: None
        self.objects: dict[str, bytes] = {}
        self.uploads: dict[str, tuple[str, dict[int, bytes]]] = {}
        """{upload ID: (key, parts by number)}."""
        self.cold, self.thawing = set[str](), set[str]()
        self.requests: list[Request] = []
        self.accepted = 0
        """Bytes of data in the uploads that were not refused."""
        self._ids = map(str, count(1))

    @contextmanager
    def serving(self) -> Iterator[ScriptedBucket]:
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        with self:
            try:
                yield self
            finally:
                self.shutdown()

    def count(self, operation: str) -> int:
        return sum(it.operation == operation for it in self.requests)

    def act(self, request: Request) -> tuple[int, bytes | str]:
        key, upload = request.key, request.query.get("uploadId")
        if upload and upload not in self.uploads:
            raise Refusal(404, "NoSuchUpload")
        if request.operation in ("get", "head", "restore") and key not in self.objects:
            raise Refusal(404, "NoSuchKey")
        if request.headers.get("If-None-Match") == "*" and key in self.objects:
            raise Refusal(412, "PreconditionFailed")
        match request.operation:
            case "put":
                self.objects[key] = request.body
                self.accepted += len(request.body)
            case "create":
                self.uploads[upload := next(self._ids)] = key, {}
                return 200, f"<Result><UploadId>{upload}</UploadId></Result>"
            case "part":
                self.uploads[upload][1][int(request.query["partNumber"])] = request.body
                self.accepted += len(request.body)
            case "complete":
                parts = [data for _, data in sorted(self.uploads[upload][1].items())]
                if len(set(map(len, parts[:-1]))) > 1 or len(parts[-1]) > len(parts[0]):
                    raise Refusal(400, "InvalidPart")
                self.objects[key] = b"".join(parts)
                del self.uploads[upload]
                return 200, "<Result/>"
            case "abort":
                del self.uploads[upload]
            case "delete":
                self.objects.pop(key, None)
            case "uploads":
                row = "<Upload><Key>{}</Key><UploadId>{}</UploadId></Upload>"
                return 200, f"<Result>{''.join(row.format(it[0], nr) for nr, it in self.uploads.items())}</Result>"
            case "list":
                row = (
                    "<Contents><Key>{}</Key><Size>{}</Size><LastModified>2027-01-01T00:00:00Z</LastModified></Contents>"
                )
                prefix, after = request.query["prefix"], request.query.get("start-after", "")
                keys = sorted(it for it in self.objects if it.startswith(prefix) and it > after)
                return 200, f"<Result>{''.join(row.format(it, len(self.objects[it])) for it in keys)}</Result>"
            case "head" if key in self.thawing:
                request.response_headers["x-amz-restore"] = 'ongoing-request="true"'
            case "restore":
                if key not in self.cold:
                    raise Refusal(403, "InvalidObjectState")
                self.thawing.add(key)
            case "get":
                return 206, self._range(request)
        return 200, b""

    def _range(self, request: Request) -> bytes:
        if request.key in self.cold:
            raise Refusal(403, "InvalidObjectState")
        data = self.objects[request.key]
        wanted = re.fullmatch(r"bytes=(\d+)-(\d*)", request.headers["Range"])
        first, last = int(wanted[1]), min(int(wanted[2] or len(data)), len(data) - 1)
        if first > last:
            raise Refusal(416, "InvalidRange")
        request.response_headers["Content-Range"] = f"bytes {first}-{last}/{len(data)}"
        return data[first : last + 1]


_OPERATIONS = {
    ("POST", "uploads"): "create",
    ("PUT", "uploadId"): "part",
    ("POST", "uploadId"): "complete",
    ("DELETE", "uploadId"): "abort",
    ("GET", "uploads"): "uploads",
    ("GET", "list-type"): "list",
    ("POST", "restore"): "restore",
}


class _Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    server: ScriptedBucket

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()

    def _serve(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        operation = next(filter(None, (_OPERATIONS.get((self.command, it)) for it in query)), self.command.lower())
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        request = Request(operation, url.path.removeprefix("/bucket/"), query, dict(self.headers), body)
        self.server.requests.append(request)
        try:
            self.server.rule(request)
            status, content = self.server.act(request)
        except Refusal as refusal:
            status, content = refusal.args[0], f"<Error><Code>{refusal.args[1]}</Code><Message>no</Message></Error>"
        if request.loses_response:
            raise ConnectionError
        data = content.encode() if isinstance(content, str) else content
        self.send_response_only(status)
        for name, value in {**request.response_headers, "Content-Length": str(len(data))}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(data[: request.breaks_after])
        self.close_connection = request.breaks_after is not None

    do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = _serve
