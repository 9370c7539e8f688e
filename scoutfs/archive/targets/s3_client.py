"""Creation of boto3 clients, which locate the credentials and read the settings."""

import os
import threading
import time
from typing import Any

import boto3
import botocore.session
from botocore import exceptions
from botocore.config import Config

TIMEOUT = 30
"""Seconds without receiving any data after which a request fails."""
METADATA_PAUSE_MIN, METADATA_PAUSE_MAX = 60.0, 900.0
"""Bounds in seconds on the doubling pause in which an instance metadata service without credentials is not asked."""
HOST_CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"
"""Files with the certificate authorities that the host trusts, in the Debian and the RHEL family."""


class ClientSource:
    """Thread-safe holder of the current client.  If `endpoint` is empty, boto3's configuration decides."""

    def __init__(self, endpoint: str) -> None:
        self._endpoint = endpoint
        self._lock = threading.Lock()
        self._client: Any = None
        self._created_at = 0.0
        self._metadata_pause = 0.0
        self._metadata_due = 0.0
        """Monotonic time from which the instance metadata service may be asked again."""

    def current(self) -> Any:
        """Return the client, creating it if needed.  Raises the exceptions of botocore."""
        with self._lock:
            if self._client is None:
                self._client = _new_client(self._new_session(), self._endpoint)
                self._created_at = time.monotonic()
            return self._client

    @property
    def has_client(self) -> bool:
        """True if `current` would return an existing client."""
        return self._client is not None

    def discard(self, age: float) -> None:
        """Stop using the client if it is `age` seconds old.  The next one reads the credentials and settings again."""
        with self._lock:
            if time.monotonic() - self._created_at >= age:
                self._client = None

    def _new_session(self) -> Any:
        session = botocore.session.get_session()
        # By default, boto3 trusts only a list of its own, without the authorities that the administrator has added.
        configured = session.get_config_variable("ca_bundle") or os.environ.get("REQUESTS_CA_BUNDLE")
        session.set_config_variable("ca_bundle", configured or next(filter(os.path.exists, HOST_CERTIFICATES), None))
        asks_metadata = time.monotonic() >= self._metadata_due
        if not asks_metadata:
            session.get_component("credential_provider").remove("iam-role")
        try:
            credentials = session.get_credentials()
        except (OSError, ValueError, AttributeError, TypeError) as error:  # botocore does not check what it prints
            raise exceptions.CredentialRetrievalError(provider="credential_process", error_msg=error) from error
        if credentials is None:
            if asks_metadata:
                self._metadata_pause = min(2 * self._metadata_pause or METADATA_PAUSE_MIN, METADATA_PAUSE_MAX)
                self._metadata_due = time.monotonic() + self._metadata_pause
            raise exceptions.NoCredentialsError
        self._metadata_pause = 0.0
        return session


def _new_client(session: Any, endpoint: str) -> Any:
    config = Config(
        connect_timeout=TIMEOUT / 3,
        read_timeout=TIMEOUT,
        retries={"mode": "standard", "total_max_attempts": 2},
        max_pool_connections=32,
        s3={"payload_signing_enabled": False},
        # Uploads are protected by Content-MD5, which every server supports, unlike boto3's default checksums.
        request_checksum_calculation="when_required",
        response_checksum_validation="when_required",
    )
    return boto3.Session(botocore_session=session).client("s3", endpoint_url=endpoint or None, config=config)
