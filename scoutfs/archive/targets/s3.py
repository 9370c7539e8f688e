"""Archive target in an S3 bucket.  It uses boto3, which also locates the credentials."""

import base64
import errno
import hashlib
import io
import os
import re
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from typing import Any

import boto3
import botocore.session
from botocore import exceptions
from botocore.config import Config
from urllib3.exceptions import HTTPError

from scoutfs.archive.targets.targets import (
    CHUNK_SIZE,
    ColdObject,
    NoSuchObject,
    ObjectExists,
    StoredObject,
    Target,
    TargetError,
)

PART_SIZE = 8 << 20
PARTS_AT_ONCE = 2
THAWED_DAYS = 3
TIMEOUT = 30
"""Seconds without receiving any data after which a request fails."""
HOST_CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"
"""Files with the certificate authorities that the host trusts, in the Debian and the RHEL family."""

_RENEW = "renew the credentials, see scoutfs-archive(8)"
_ADD_CREDENTIALS = (
    "root's ~/.aws/credentials needs the line [default], followed by aws_access_key_id and aws_secret_access_key;"
    " see scoutfs-archive(8)"
)
_CREDENTIALS_ERRORS = exceptions.NoCredentialsError, exceptions.PartialCredentialsError, exceptions.ConfigParseError
_ERRORS = (
    ("NoSuchKey", NoSuchObject, errno.ENOENT, ""),
    ("PreconditionFailed", ObjectExists, errno.EEXIST, ""),
    ("InvalidObjectState", ColdObject, errno.EAGAIN, ""),
    ("InvalidRange", TargetError, errno.ERANGE, ""),
    ("RestoreAlreadyInProgress", TargetError, errno.EALREADY, ""),
    ("BadDigest InvalidDigest", TargetError, errno.EIO, "it received different data than was sent: check the network"),
    ("NoSuchBucket", TargetError, errno.ENODEV, "create the bucket, or check the endpoint"),
    ("AccessDenied", TargetError, errno.EACCES, "check the permissions of the credentials"),
    ("AuthorizationHeaderMalformed", TargetError, errno.EKEYEXPIRED, "check the key, and the region in ~/.aws/config"),
    ("ExpiredToken InvalidToken InvalidAccessKeyId SignatureDoesNotMatch", TargetError, errno.EKEYEXPIRED, _RENEW),
    ("QuotaExceeded InsufficientCapacity XMinioStorageFull 507", TargetError, errno.ENOSPC, "enlarge the target"),
)
"""Table of (S3 error codes, exception class, errno, advice for the user)."""


class S3Target(Target):
    """Target at `s3://BUCKET/PREFIX`.  `endpoint` is the server's URL; if empty, boto3's configuration decides."""

    def __init__(self, url: str, archive: str, endpoint: str) -> None:
        super().__init__(url, archive)
        self._bucket, _, self._prefix = f"{url.removeprefix('s3://').rstrip('/')}/".partition("/")
        self._endpoint = endpoint
        self._connecting = threading.Lock()
        self._client: Any = None

    def put(self, name: str, chunks: Iterable[bytes]) -> None:
        chunks = iter(chunks)
        part = _next_part(chunks)
        if len(part) < PART_SIZE:
            self._call("put", "put_object", name, Body=part, ContentMD5=_md5(part))
            return
        upload = self._call("put", "create_multipart_upload", name)["UploadId"]
        try:
            sent: list[Future[Any]] = []
            with ThreadPoolExecutor(PARTS_AT_ONCE) as pool:
                while part:
                    if len(sent) >= PARTS_AT_ONCE:
                        sent[-PARTS_AT_ONCE].result()
                    where = {"UploadId": upload, "PartNumber": len(sent) + 1}
                    sent.append(pool.submit(self._put_part, name, part, where))
                    part = _next_part(chunks)
            parts = {"Parts": [{"PartNumber": nr, "ETag": each.result()} for nr, each in enumerate(sent, 1)]}
            self._call("put", "complete_multipart_upload", name, UploadId=upload, MultipartUpload=parts)
        except BaseException:
            with suppress(TargetError):
                self._call("delete", "abort_multipart_upload", name, UploadId=upload)
            raise

    def get(self, name: str, offset: int = 0, length: int | None = None) -> Iterator[bytes]:
        last_byte = offset + length - 1 if length else ""
        try:
            body = self._call("get", "get_object", name, Range=f"bytes={offset}-{last_byte}")
        except TargetError as error:
            if error.errno == errno.ERANGE:
                return
            raise
        with self._errors("get"), closing(body["Body"]) as stream:
            missing = _promised(body, offset, length)
            for chunk in stream.iter_chunks(CHUNK_SIZE):
                missing -= len(chunk)
                yield chunk
            if missing:
                raise ConnectionError("the response is incomplete")

    def thaw(self, name: str) -> None:
        head = self._call("thaw", "head_object", name)
        # The archive tiers of INTELLIGENT_TIERING do not accept a duration.
        request = {} if "ArchiveStatus" in head else {"Days": THAWED_DAYS}
        try:
            if "Restore" not in head:
                self._call("thaw", "restore_object", name, RestoreRequest=request)
        except TargetError as error:
            if error.errno != errno.EALREADY:
                raise

    def delete(self, name: str) -> None:
        self._call("delete", "delete_object", name)

    def list(self, folder: str, after: str = "") -> Iterator[StoredObject]:
        where = {"StartAfter": self._prefix + after} if after else {}
        while True:
            page = self._call("list", "list_objects_v2", "", Prefix=f"{self._prefix}{folder}/", **where)
            for each in page.get("Contents", ()):
                yield StoredObject(
                    each["Key"].removeprefix(self._prefix), each["Size"], each["LastModified"].timestamp()
                )
            if not page.get("IsTruncated"):
                return
            where = {"ContinuationToken": page["NextContinuationToken"]}

    def _put_part(self, name: str, part: bytes, where: dict[str, Any]) -> str:
        with io.BytesIO(part) as body:  # botocore keeps the body in a reference cycle
            return self._call("put", "upload_part", name, Body=body, ContentMD5=_md5(part), **where)["ETag"]

    def _call(self, method: str, operation: str, name: str, **arguments: Any) -> Any:
        self.requests[method] += 1
        key = {"Key": self._prefix + name} if name else {}
        with self._errors(method):
            return getattr(self._connect(), operation)(Bucket=self._bucket, **key, **arguments)

    def _connect(self) -> Any:
        with self._connecting:
            client = self._client
            if client is None:
                client = _new_client(self._endpoint)
                self._client = client
            return client

    @contextmanager
    def _errors(self, method: str) -> Iterator[None]:
        try:
            yield
        except (exceptions.ClientError, exceptions.BotoCoreError, HTTPError, OSError, ValueError) as error:
            self.requests["failed"] += 1
            kind, number, text, remedy = _diagnose(error)
            if number in (errno.EKEYEXPIRED, errno.EACCES) or isinstance(error, exceptions.ConnectionError):
                self._client = None  # a new session reads the credentials and the settings again
            text = ": ".join(filter(None, (self.url, f"{method} failed", " ".join(text.split()), remedy)))
            raise kind(text, number) from error


def _diagnose(error: Exception) -> tuple[type[TargetError], int, str, str]:
    """Return (exception class, errno, description, advice for the user) for the failure of a request."""
    if isinstance(error, exceptions.ClientError):
        fields = error.response.get("Error", {})
        code = fields.get("Code", "")
        known = (row[1:] for row in _ERRORS if code in row[0].split())
        kind, number, remedy = next(known, (TargetError, errno.EHOSTUNREACH, "see the server's log"))
        return kind, number, f"{fields.get('Message', '')} ({code})", remedy
    text = str(error)
    if isinstance(error, _CREDENTIALS_ERRORS):
        return TargetError, errno.EKEYEXPIRED, text, _ADD_CREDENTIALS
    if "CERTIFICATE_VERIFY_FAILED" in text:
        remedy = "check the server's name; for a certificate of your own, set ca_bundle as in scoutfs-archive(8)"
    elif isinstance(error, exceptions.SSLError):
        remedy = "if the server does not use TLS on this port, begin the endpoint with http://"
    elif text.startswith("Invalid endpoint"):
        remedy = "write it as https://SERVER or http://SERVER:PORT"
    elif ".amazonaws.com" in text:
        remedy = "check the network; if the bucket is not at AWS, name its server with --endpoint-url"
    else:
        remedy = "check the server and the network"
    return TargetError, errno.EHOSTUNREACH, text, remedy


def _new_client(endpoint: str) -> Any:
    """Return a client whose uploads never replace an object."""
    config = Config(
        connect_timeout=TIMEOUT / 3,
        read_timeout=TIMEOUT,
        retries={"mode": "standard", "total_max_attempts": 3},
        max_pool_connections=32,
        s3={"payload_signing_enabled": False},
        # Uploads are protected by Content-MD5, which every server supports, unlike boto3's default checksums.
        request_checksum_calculation="when_required",
        response_checksum_validation="when_required",
    )
    session = botocore.session.get_session()
    # By default, boto3 trusts only a list of its own, without the authorities that the administrator has added.
    configured = session.get_config_variable("ca_bundle") or os.environ.get("REQUESTS_CA_BUNDLE")
    session.set_config_variable("ca_bundle", configured or next(filter(os.path.exists, HOST_CERTIFICATES), None))
    client = boto3.Session(botocore_session=session).client("s3", endpoint_url=endpoint or None, config=config)
    for operation in ("PutObject", "CompleteMultipartUpload"):
        client.meta.events.register(f"before-sign.s3.{operation}", _forbid_replacing)
    return client


def _forbid_replacing(request: Any, **_: Any) -> None:
    request.headers["If-None-Match"] = "*"


def _md5(data: bytes) -> str:
    """Return the Content-MD5 header value for `data`, which makes the server reject a corrupted upload."""
    return base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()


def _promised(response: dict[str, Any], offset: int, length: int | None) -> int:
    """Return the expected length of a GET response.  Raises ValueError if it covers a different range than requested.

    Without this check, a wrong or short range would be mistaken for a damaged copy.
    """
    if found := re.fullmatch(r"bytes (\d+)-(\d+)/(\d+)", response.get("ContentRange", "")):
        start = int(found[1])
        end = int(found[2]) + 1
        size = int(found[3])
    else:  # a server may answer with the whole object
        start = 0
        end = response.get("ContentLength", -1)
        size = response.get("ContentLength", 0)
    expected_end = min(offset + length, size) if length else size
    if (start, end) != (offset, expected_end):
        raise ValueError("the response has another range than was requested")
    return end - start


def _next_part(chunks: Iterator[bytes]) -> bytes:
    part = io.BytesIO()
    while part.tell() < PART_SIZE and (chunk := next(chunks, None)) is not None:
        part.write(chunk)
    return part.getvalue()
