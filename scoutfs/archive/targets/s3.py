"""Archive target in an S3 bucket.

boto3's transfer manager can send neither Content-MD5 nor If-None-Match, so uploads in parts are made here.
"""

import base64
import errno
import hashlib
import io
import logging
import re
import secrets
import threading
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import chain
from typing import Any

from botocore.exceptions import ClientError

from scoutfs.api import ScoutfsError
from scoutfs.archive.targets import retries
from scoutfs.archive.targets.s3_client import ClientSource
from scoutfs.archive.targets.s3_errors import FAILURES, diagnose
from scoutfs.archive.targets.targets import (
    CHUNK_SIZE,
    LostUpload,
    NoSuchObject,
    ObjectExists,
    Outage,
    StoredObject,
    Target,
    TargetError,
    UploadLog,
    no_upload_log,
)

PART_SIZE = 8 << 20
"""Size of each part of an upload but the last.  Cloudflare R2 demands that they are equal."""
PARTS_AT_ONCE = 2
THAWED_DAYS = 3
OUTAGE_CLIENT_AGE = 10.0
"""Seconds for which a client is kept although the server does not answer.  A new one takes much processor time."""

_ABOUT_THE_OBJECT = errno.ENOENT, errno.ESRCH, errno.EEXIST, errno.EAGAIN, errno.ERANGE, errno.EALREADY
"""Errno values of responses which show that the server has accepted the credentials."""
_log = logging.getLogger(__name__)


class S3Target(Target):
    """Target at `s3://BUCKET/PREFIX`.  `endpoint` is the server's URL; if empty, boto3's configuration decides."""

    def __init__(self, url: str, archive: str, endpoint: str, upload_log: UploadLog = no_upload_log) -> None:
        super().__init__(url, archive)
        self._bucket, _, self._prefix = f"{url.removeprefix('s3://').rstrip('/')}/".partition("/")
        self._upload_log = upload_log
        self._clients = ClientSource(endpoint)
        self._has_answered = False
        """True once the server has answered.  Until then, a wrong address is more likely than an outage."""
        self._given_up = set[str]()
        """Objects that have used up the patience of a request.  Each file in a pack must not wait for it again."""

    def put(self, name: str, chunks: Iterable[bytes], patience: float = 0.0) -> None:
        parts = _parts(chunks)
        part = next(parts, b"")
        if len(part) < PART_SIZE:
            self.persist(partial(self._send, "put_object", name, part, IfNoneMatch="*"), patience)
            return
        parts = chain(iter([part]), parts)  # unlike the list, its iterator lets go of the part
        del part
        self._put_in_parts(name, parts, patience)

    def get(self, name: str, offset: int = 0, length: int | None = None) -> Iterator[bytes]:
        received = 0
        response: Generator[bytes] | None = None

        def next_chunk() -> bytes:
            """Read on, with a new request for the rest if the last one has failed."""
            nonlocal response
            current = response or self._download(name, offset + received, length and length - received)
            response = None
            chunk = next(current, b"")
            response = current
            return chunk

        try:
            while received != length and (chunk := self._briefly(name, next_chunk)):
                received += len(chunk)
                yield chunk
        except TargetError as error:
            if received or error.errno != errno.ERANGE:
                raise
        finally:
            if response:
                response.close()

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

    def abort(self, name: str, upload: str) -> None:
        for each in [upload] if upload else self._uploads_of(name):
            with suppress(LostUpload, NoSuchObject):
                self._call("delete", "abort_multipart_upload", name, UploadId=each)

    def recover(self) -> None:
        self._given_up.clear()
        super().recover()

    def _test_own_requests(self, name: str) -> None:
        with suppress(ObjectExists):
            self._put_in_parts(name, iter([b"other data"]), 0.0)
            raise self._ignores_conditions()
        self.abort(name, self._call("put", "create_multipart_upload", name)["UploadId"])
        large = f"{name}-large"
        data = secrets.token_bytes(PART_SIZE + 1)
        try:
            with suppress(ObjectExists):
                self.put(large, [data])
            if b"".join(self.get(large, PART_SIZE - 2)) != data[-3:]:
                raise TargetError(f"{self.url} returned different data than was written", errno.EIO)
        finally:
            self.delete(large)
        try:
            self.thaw(name)
        except TargetError as error:
            # The object is not cold, so a refusal is normal.  A bucket without cold storage needs no permission.
            if error.errno == errno.EACCES:
                _log.warning("%s: files in cold storage cannot be recalled: allow s3:RestoreObject", self.url)

    def _put_in_parts(self, name: str, parts: Iterator[bytes], patience: float) -> None:
        with self._upload_log(name) as log:
            upload = ""
            try:
                upload = self._create(name, patience)
                log(upload)
                sent = self._send_parts(name, upload, parts, patience)
                self.persist(partial(self._complete, name, upload, sent), patience)
            except BaseException:
                with suppress(TargetError):  # then it stays in the log, and the service aborts it later
                    self.abort(name, upload)
                    log(None)
                raise
            log(None)

    def _create(self, name: str, patience: float) -> str:
        """Start an upload, and return its ID."""
        failures = self.requests["failed"]
        response = self.persist(partial(self._call, "put", "create_multipart_upload", name), patience)
        if response["ResponseMetadata"]["RetryAttempts"] or self.requests["failed"] != failures:
            with suppress(TargetError):  # an attempt whose response was lost has left an upload without any parts
                for other in self._uploads_of(name) - {response["UploadId"]}:
                    self.abort(name, other)
        return response["UploadId"]

    def _send_parts(self, name: str, upload: str, parts: Iterator[bytes], patience: float) -> dict[str, Any]:
        """Send the parts of an upload, and return the list that completes it."""
        sent: list[Future[Any]] = []
        stop = threading.Event()
        with ThreadPoolExecutor(PARTS_AT_ONCE) as pool:
            try:
                for number, part in enumerate(parts, 1):
                    if len(sent) >= PARTS_AT_ONCE:
                        sent[-PARTS_AT_ONCE].result()
                    send = partial(self._send, "upload_part", name, part, UploadId=upload, PartNumber=number)
                    sent.append(pool.submit(self.persist, send, patience, stop))
                return {"Parts": [{"PartNumber": nr, "ETag": it.result()["ETag"]} for nr, it in enumerate(sent, 1)]}
            finally:
                stop.set()

    def _complete(self, name: str, upload: str, parts: dict[str, Any]) -> None:
        try:
            self._call(
                "put", "complete_multipart_upload", name, UploadId=upload, MultipartUpload=parts, IfNoneMatch="*"
            )
        except TargetError as error:
            if error.errno not in (errno.ESRCH, errno.EBUSY):
                raise
            # An attempt whose response was lost may have succeeded.  Otherwise, AWS demands a new upload.
            with suppress(NoSuchObject):
                list(self.get(name, 0, 1))
                raise ObjectExists(f"{self.url} has {name} already", errno.EEXIST) from error
            raise LostUpload(str(error), errno.ESRCH) from error

    def _uploads_of(self, name: str) -> set[str]:
        key = self._prefix + name
        listed = self._call("list", "list_multipart_uploads", "", Prefix=key).get("Uploads", ())
        return {each["UploadId"] for each in listed if each["Key"] == key}

    def _send(self, operation: str, name: str, data: bytes, **arguments: Any) -> Any:
        def attempt() -> Any:
            with io.BytesIO(data) as body:  # botocore keeps the body in a reference cycle
                return self._attempt("put", operation, name, Body=body, ContentMD5=_md5(data), **arguments)

        return self._briefly(name, attempt)

    def _download(self, name: str, offset: int, length: int | None) -> Generator[bytes]:
        last_byte = offset + length - 1 if length else ""
        response = self._attempt("get", "get_object", name, Range=f"bytes={offset}-{last_byte}")
        with self._errors("get"), closing(response["Body"]) as stream:
            missing = _promised(response, offset, length)
            for chunk in stream.iter_chunks(CHUNK_SIZE):
                missing -= len(chunk)
                yield chunk
            if missing:
                raise ConnectionError("the response is incomplete")

    def _call(self, method: str, operation: str, name: str, **arguments: Any) -> Any:
        return self._briefly(name, partial(self._attempt, method, operation, name, **arguments))

    def _briefly[Result](self, name: str, attempt: Callable[[], Result]) -> Result:
        """Repeat a request for an object during a short outage.  After a rejection, read the credentials again."""

        def may_pass(error: ScoutfsError) -> bool:
            return self._has_answered and (isinstance(error, Outage) or error.errno in (errno.EIO, errno.EBUSY))

        is_client_new = not self._clients.has_client
        try:
            result = self._repeated(attempt, 0.0 if name in self._given_up else retries.REQUEST_PATIENCE, may_pass)
        except TargetError as error:
            if may_pass(error):
                self._given_up.add(name)
            is_answer = isinstance(error.__cause__, ClientError)
            if error.errno in _ABOUT_THE_OBJECT or (is_answer and may_pass(error)):
                raise
            self._clients.discard(OUTAGE_CLIENT_AGE if isinstance(error, Outage) else 0.0)
            if is_client_new or isinstance(error, Outage):
                raise
            return self._repeated(attempt, retries.REQUEST_PATIENCE, may_pass)
        self._given_up.discard(name)
        return result

    def _attempt(self, method: str, operation: str, name: str, **arguments: Any) -> Any:
        self.requests[method] += 1
        key = {"Key": self._prefix + name} if name else {}
        with self._errors(method):
            response = getattr(self._clients.current(), operation)(Bucket=self._bucket, **key, **arguments)
        self._has_answered = True
        return response

    @contextmanager
    def _errors(self, method: str) -> Iterator[None]:
        try:
            yield
        except FAILURES as error:
            self.requests["failed"] += 1
            self._has_answered |= isinstance(error, ClientError)
            kind, number, text, remedy = diagnose(error, time.time())
            text = ": ".join(filter(None, (self.url, f"{method} failed", " ".join(text.split()), remedy)))
            raise kind(text, number) from error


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


def _parts(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the same bytes in parts of `PART_SIZE`, and then the rest, if any."""
    part = io.BytesIO()
    for chunk in chunks:
        rest = memoryview(chunk)
        while rest:
            rest = rest[part.write(rest[: PART_SIZE - part.tell()]) :]
            if part.tell() == PART_SIZE:
                yield part.getvalue()
                part = io.BytesIO()
    if part.tell():
        yield part.getvalue()
