"""A target stores exactly the bytes that it is given, and never passes a failure off as missing data."""

import base64
import hashlib
import os
import socket
import ssl
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from scoutfs.archive.targets import retries, s3, s3_client, targets
from scoutfs.archive.targets.targets import MARKER, DirectoryTarget, ObjectExists, TargetError
from tests.mounted.archive.servers import credentials

ARCHIVE = "a" * 16


@pytest.fixture
def directory(tmp_path: Path) -> DirectoryTarget:
    (tmp_path / "share").mkdir()
    target = DirectoryTarget(str(tmp_path / "share"), ARCHIVE)
    assert list(target.list("packs")) == []
    target.put(MARKER, [ARCHIVE.encode()])
    return target


def test_a_file_that_fails_read_back_is_not_published(directory: DirectoryTarget, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(os, "fsync", lambda file: isinstance(file, int) or os.pwrite(file.fileno(), b"X", 1))
    with pytest.raises(TargetError, match="different data"):
        directory.put("packs/one", [b"some", b"bytes"])
    assert list(directory.list("packs")) == []


@pytest.mark.parametrize("count", [0, 3, 4, 8, 9])
def test_a_long_listing_is_sorted_in_parts(directory: DirectoryTarget, monkeypatch: pytest.MonkeyPatch, count: int):
    monkeypatch.setattr(targets, "NAMES_MAX", 4)
    names = [f"packs/{number}" for number in range(count)]
    for name in reversed(names):
        directory.put(name, [b"x"])
    assert [it.name for it in directory.list("packs")] == names
    assert [it.name for it in directory.list("packs", "packs/1")] == names[2:]


def test_an_unmounted_share_is_not_mistaken_for_an_empty_directory(directory: DirectoryTarget, tmp_path: Path):
    for name in ("packs/one", "packs/two"):
        directory.put(name, [b"x"])
    begun = directory.list("packs")
    next(begun)
    Path(directory.url).rename(tmp_path / "away")
    Path(directory.url).mkdir()
    for listing in (begun, directory.list("packs")):
        with pytest.raises(TargetError, match="mount the archive storage"):
            list(listing)


ROLE = b"""<AssumeRoleResponse><AssumeRoleResult><Credentials>
<AccessKeyId>a</AccessKeyId><SecretAccessKey>b</SecretAccessKey><SessionToken>c</SessionToken>
<Expiration>2100-01-01T00:00:00Z</Expiration>
</Credentials></AssumeRoleResult></AssumeRoleResponse>"""
"""Response of STS with temporary credentials."""


class Bucket(ThreadingHTTPServer):
    """Server that takes a PUT only with a right Content-MD5, as AWS does with Object Lock; all GETs get `reply`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.target = s3.S3Target("s3://bucket", ARCHIVE, f"http://127.0.0.1:{self.server_port}")
        self.received: list[bytes] = []
        self.is_taken = False
        """True if the name exists, so that a request that would create the object fails if it is conditional."""
        self.noise = b""
        """Bytes that are added to each upload on its way."""
        self.reply: tuple[int, dict[str, str], bytes] = 500, {}, b""
        self.tls: ssl.SSLContext | None = None

    def get_request(self) -> tuple[socket.socket, object]:
        connection, address = super().get_request()
        return self.tls.wrap_socket(connection, server_side=True) if self.tls else connection, address


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Bucket

    def do_GET(self) -> None:
        self._send(*self.server.reply)

    def do_PUT(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"])) + self.server.noise
        if base64.b64decode(self.headers.get("Content-MD5", "")) != hashlib.md5(body).digest():
            self._send(400, {}, b"<Error><Code>BadDigest</Code></Error>")
            return
        self.server.received.append(body)
        self._send_unless_taken({"ETag": "tag"}, b"")

    def do_POST(self) -> None:
        if b"Action=AssumeRole" in self.rfile.read(int(self.headers.get("Content-Length", 0))):
            self._send(200, {}, ROLE)
        else:
            self._send_unless_taken({}, b"<Result><UploadId>1</UploadId></Result>")

    do_DELETE = do_POST

    def _send_unless_taken(self, headers: dict[str, str], body: bytes) -> None:
        if self.server.is_taken and self.headers.get_all("If-None-Match") == ["*"]:
            self._send(412, {}, b"<Error><Code>PreconditionFailed</Code></Error>")
        else:
            self._send(200, headers, body)

    def _send(self, status: int, headers: dict[str, str], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in {**headers, "Connection": "close"}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bucket]:
    for name, value in credentials(tmp_path).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(s3, "PART_SIZE", 4)
    monkeypatch.setattr(retries, "REQUEST_PATIENCE", 0)
    with Bucket() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.long
@pytest.mark.parametrize(
    "text", ["", "aws_access_key_id=a\naws_secret_access_key=b\n", "[default]\naws_access_key_id=a\n"]
)
def test_incomplete_credentials_get_advice_and_are_read_again(bucket: Bucket, tmp_path: Path, text: str):
    (tmp_path / "credentials").write_text(text)
    with pytest.raises(TargetError, match=r"needs the line \[default\]"):
        bucket.target.put("name", [b"one"])
    credentials(tmp_path)
    bucket.target.put("name", [b"one"])


@pytest.mark.long
@pytest.mark.parametrize(("scheme", "advice"), [("", "write it as https://"), ("https://", "with http://")])
def test_a_wrong_scheme_gets_advice(bucket: Bucket, scheme: str, advice: str):
    with pytest.raises(TargetError, match=advice):
        s3.S3Target("s3://bucket", ARCHIVE, f"{scheme}127.0.0.1:{bucket.server_port}").marker()


def use_tls(bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> s3.S3Target:
    """Give the server the self-signed certificate `cert`, which nobody trusts yet, and return a target for it."""
    for name in ("AWS_CA_BUNDLE", "REQUESTS_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    request = "openssl req -x509 -newkey rsa:2048 -noenc -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*request.split(), "-keyout", "key", "-out", "cert"], cwd=tmp_path, check=True, capture_output=True)
    bucket.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    bucket.tls.load_cert_chain(tmp_path / "cert", tmp_path / "key")
    return s3.S3Target("s3://bucket", ARCHIVE, f"https://127.0.0.1:{bucket.server_port}")


@pytest.mark.long
@pytest.mark.parametrize("place", ["config", "AWS_CA_BUNDLE", "REQUESTS_CA_BUNDLE", "host"])
def test_a_self_signed_certificate_is_trusted_once_it_is_configured(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str
):
    target = use_tls(bucket, tmp_path, monkeypatch)
    with pytest.raises(TargetError, match="set ca_bundle"):
        target.put("name", [b"one"])
    if place == "config":
        (tmp_path / "config").write_text(f"[default]\nca_bundle = {tmp_path}/cert\n")
    elif place == "host":
        monkeypatch.setattr(s3_client, "HOST_CERTIFICATES", [str(tmp_path / "missing"), str(tmp_path / "cert")])
    else:
        monkeypatch.setenv("AWS_CA_BUNDLE", "")  # counts as unset
        monkeypatch.setenv(place, str(tmp_path / "cert"))
    target.put("name", [b"one"])
    assert bucket.received == [b"one"]


@pytest.mark.long
def test_the_authorities_of_the_host_are_trusted_for_a_role_too(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    target = use_tls(bucket, tmp_path, monkeypatch)
    monkeypatch.setattr(s3_client, "HOST_CERTIFICATES", [str(tmp_path / "cert")])
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", f"https://127.0.0.1:{bucket.server_port}")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name, raising=False)
    role = "[default]\nregion = us-east-1\nrole_arn = arn:aws:iam::123456789012:role/r\nsource_profile = base\n"
    (tmp_path / "config").write_text(f"{role}[profile base]\naws_access_key_id = a\naws_secret_access_key = b\n")
    target.put("name", [b"one"])
    assert bucket.received == [b"one"]


@pytest.mark.parametrize("chunks", [[b"one"], [b"1234", b"5678", b"9"]], ids=["whole", "parts"])
def test_each_upload_has_a_checksum(bucket: Bucket, chunks: list[bytes]):
    bucket.target.put("name", chunks)
    assert sorted(bucket.received) == chunks
    bucket.noise = b"x"
    with pytest.raises(TargetError, match="different data"):
        bucket.target.put("name", chunks)


@pytest.mark.parametrize("chunks", [[b"one"], [b"1234", b"5678", b"9"]], ids=["whole", "parts"])
def test_an_upload_never_replaces_an_object(bucket: Bucket, chunks: list[bytes]):
    bucket.is_taken = True
    with pytest.raises(ObjectExists):
        bucket.target.put("name", chunks)
    assert sorted(bucket.received) == chunks


def test_a_response_is_accepted_only_for_the_requested_range(bucket: Bucket):
    def get(status: int, headers: dict[str, str], body: bytes) -> bytes:
        bucket.reply = status, headers, body
        return b"".join(bucket.target.get("name", 2, 4))

    assert get(206, {"Content-Range": "bytes 2-5/10"}, b"2345") == b"2345"
    assert get(206, {"Content-Range": "bytes 2-3/4"}, b"23") == b"23"
    assert get(416, {}, b"<Error><Code>InvalidRange</Code></Error>") == b""
    for reply in (
        (206, {"Content-Range": "bytes 2-5/10"}, b"23"),
        (206, {"Content-Range": "bytes 2-5/10", "Content-Length": "4"}, b"23"),
        (206, {"Content-Range": "bytes 2-3/10"}, b"23"),
        (200, {"Content-Length": "4"}, b"0123"),
    ):
        with pytest.raises(TargetError, match="check the server and the network"):
            get(*reply)
