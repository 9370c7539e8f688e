"""Meaning of the failures of S3 requests: the kind of error, and advice for the user.  Pure."""

import errno
from contextlib import suppress
from email.utils import parsedate_to_datetime
from typing import Any, NamedTuple

from botocore import exceptions
from urllib3.exceptions import HTTPError

from scoutfs.archive.targets.targets import (
    NEEDS_CONDITIONAL_WRITES,
    ColdObject,
    LostUpload,
    NoSuchObject,
    ObjectExists,
    Outage,
    TargetError,
)

SKEW_MAX = 900
"""Seconds by which the time in a signature may differ from the server's."""
FAILURES = exceptions.ClientError, exceptions.BotoCoreError, HTTPError, OSError, ValueError, RuntimeError
"""Exceptions of a failed request.  botocore raises RuntimeError if a source returns credentials that have expired."""

_RENEW = "renew the credentials, see scoutfs-archive(8)"
_SET_CLOCK = "synchronize the clocks of this host and the server"
_SEE_LOG = "see the server's log"
_ADD_CREDENTIALS = (
    "root's ~/.aws/credentials needs the line [default], followed by aws_access_key_id and aws_secret_access_key;"
    " see scoutfs-archive(8)"
)
_MISSING_CREDENTIALS = exceptions.NoCredentialsError, exceptions.PartialCredentialsError, exceptions.ConfigParseError
_FAILING_SOURCE = (
    RuntimeError,
    exceptions.CredentialRetrievalError,
    exceptions.TokenRetrievalError,
    exceptions.SSOError,
)
_BROKEN_TRANSFER = (
    exceptions.ConnectionError,
    exceptions.HTTPClientError,
    exceptions.IncompleteReadError,
    HTTPError,
    ConnectionError,
)
_ERRORS = (
    ("NoSuchKey", NoSuchObject, errno.ENOENT, ""),
    ("NoSuchUpload", LostUpload, errno.ESRCH, "try again"),
    ("PreconditionFailed", ObjectExists, errno.EEXIST, ""),
    ("InvalidObjectState", ColdObject, errno.EAGAIN, ""),
    ("InvalidRange", TargetError, errno.ERANGE, ""),
    ("RestoreAlreadyInProgress ObjectAlreadyInActiveTierError", TargetError, errno.EALREADY, ""),
    ("ConditionalRequestConflict OperationAborted", TargetError, errno.EBUSY, "try again"),
    ("BadDigest InvalidDigest", TargetError, errno.EIO, "it received different data than was sent: check the network"),
    ("RequestTimeout IncompleteBody", Outage, errno.EHOSTUNREACH, "check the network"),
    ("NoSuchBucket", TargetError, errno.ENODEV, "create the bucket, or check the endpoint"),
    ("AccessDenied", TargetError, errno.EACCES, "check the permissions of the credentials, see scoutfs-archive(8)"),
    ("AuthorizationHeaderMalformed", TargetError, errno.EKEYEXPIRED, "check the key, and the region in ~/.aws/config"),
    ("ExpiredToken InvalidToken TokenRefreshRequired", TargetError, errno.EKEYEXPIRED, _RENEW),
    ("InvalidAccessKeyId SignatureDoesNotMatch 401", TargetError, errno.EKEYEXPIRED, _RENEW),
    ("RequestTimeTooSkewed", TargetError, errno.EKEYEXPIRED, _SET_CLOCK),
    ("QuotaExceeded InsufficientCapacity XMinioStorageFull 507", TargetError, errno.ENOSPC, "enlarge the target"),
    ("NotImplemented 501", TargetError, errno.ENOSYS, "the server lacks a feature of S3"),
    ("SlowDown 408 429", Outage, errno.EHOSTUNREACH, "the server is overloaded, or limits the rate of requests"),
)
"""Table of (S3 error codes and HTTP statuses, exception class, errno, advice).  A code takes precedence."""


class Diagnosis(NamedTuple):
    """Exception class, errno, description and advice for a failed request."""

    kind: type[TargetError]
    number: int
    text: str
    remedy: str


def diagnose(error: Exception, now: float) -> Diagnosis:
    """Explain one of `FAILURES`.  `now` is the time by this host's clock."""
    if isinstance(error, exceptions.ClientError):
        return _diagnose_response(error.operation_name, error.response, now)
    text = str(error)
    if isinstance(error, _MISSING_CREDENTIALS):
        return Diagnosis(TargetError, errno.EKEYEXPIRED, text, _ADD_CREDENTIALS)
    if isinstance(error, _FAILING_SOURCE):
        return Diagnosis(TargetError, errno.EKEYEXPIRED, text, _RENEW)
    if "CERTIFICATE_VERIFY_FAILED" in text:
        # The server is there, so this is no outage: waiting cannot help, but reading the settings again can.
        remedy = "check the server's name; for a certificate of your own, set ca_bundle as in scoutfs-archive(8)"
        return Diagnosis(TargetError, errno.EHOSTUNREACH, text, remedy)
    if isinstance(error, exceptions.SSLError):
        remedy = "if the server does not use TLS on this port, begin the endpoint with http://"
    elif text.startswith("Invalid endpoint"):
        remedy = "write it as https://SERVER or http://SERVER:PORT"
    elif ".amazonaws.com" in text:
        remedy = "check the network; if the bucket is not at AWS, name its server with --endpoint-url"
    else:
        remedy = "check the server and the network"
    return Diagnosis(Outage if isinstance(error, _BROKEN_TRANSFER) else TargetError, errno.EHOSTUNREACH, text, remedy)


def _diagnose_response(operation: str, response: dict[str, Any], now: float) -> Diagnosis:
    fields = response.get("Error", {})
    code = fields.get("Code", "")
    text = f"{fields.get('Message', '')} ({code})"
    status = response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
    known = (row[1:] for word in (code, str(status)) for row in _ERRORS if word in row[0].split())
    kind, number, remedy = next(known, (Outage if status >= 500 else TargetError, errno.EHOSTUNREACH, _SEE_LOG))
    if number == errno.ENOSYS and operation in ("PutObject", "CompleteMultipartUpload"):
        remedy = NEEDS_CONDITIONAL_WRITES
    # Not every server names this cause, and a response to HEAD has no room for it.
    if status in (400, 401, 403) and kind is TargetError and abs(skew := _skew(response, now)) > SKEW_MAX:
        side = "ahead of" if skew > 0 else "behind"
        remedy = f"this host's clock is {abs(skew) / 60:.0f} minutes {side} the server's: {_SET_CLOCK}"
    return Diagnosis(kind, number, text, remedy)


def _skew(response: dict[str, Any], now: float) -> float:
    """Return the seconds by which `now` is ahead of the date of a response, or 0 if it has none."""
    with suppress(KeyError, ValueError):
        return now - parsedate_to_datetime(response["ResponseMetadata"]["HTTPHeaders"]["date"]).timestamp()
    return 0.0
