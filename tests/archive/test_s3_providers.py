"""The archiver with S3 as its providers document it: outages, rejections, limits and cold storage."""

import json
import random
import threading
import time
from collections.abc import Callable, Iterator
from email.utils import formatdate
from itertools import count
from pathlib import Path

import pytest

from scoutfs.archive.files.contents import PackReader
from scoutfs.archive.files.policy import Policy
from scoutfs.archive.files.volume import open_target
from scoutfs.archive.jobs import copier, pipeline, recall, releaser
from scoutfs.archive.targets import cold, packs, retries, s3, s3_client
from scoutfs.archive.targets.cipher import ArchiveKey
from scoutfs.archive.targets.s3 import S3Target
from scoutfs.archive.targets.targets import ColdObject, ObjectExists, TargetError, no_upload_log
from tests.archive.memory_host import MemoryHost
from tests.archive.model import COPY_AFTER, ArchiveModel, release_files
from tests.archive.scripted_bucket import Refusal, Request, ScriptedBucket
from tests.mounted.archive.servers import KEY, credentials
from tests.mounted.cluster import wait_until

pytestmark = pytest.mark.long

PART = 1024
DATA = random.Random(0).randbytes(5 * PART + 7)
ERROR = 500, "InternalError"


@pytest.fixture
def bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ScriptedBucket]:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_PROFILE"):
        monkeypatch.delenv(name, raising=False)
    for name, value in (credentials(tmp_path) | {"AWS_CONFIG_FILE": str(tmp_path / "config")}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(s3, "PART_SIZE", PART)
    monkeypatch.setattr(retries, "PAUSE_MIN", 0.001)
    monkeypatch.setattr(retries, "REQUEST_PATIENCE", 0)
    with ScriptedBucket().serving() as server:
        yield server


@pytest.fixture
def target(bucket: ScriptedBucket) -> S3Target:
    return S3Target("s3://bucket", "a" * 16, bucket.url)


@pytest.fixture
def site(bucket: ScriptedBucket) -> Iterator[ArchiveModel]:
    """Yield a volume in memory whose archive is in the bucket."""
    host = MemoryHost()
    host.open_storage = lambda policy, log=no_upload_log: S3Target("s3://bucket", policy.archive, bucket.url, log)
    with host.installed():
        yield ArchiveModel(host, "release-min-size=0")


def refusing(operation: str, refusal: tuple[int, str], times: int = 10**6, key: str = "") -> Callable[[Request], None]:
    calls = count()

    def rule(request: Request) -> None:
        if request.operation == operation and request.key.startswith(key) and next(calls) < times:
            raise Refusal(*refusal)

    return rule


def copy(site: ArchiveModel, ino: int) -> None:
    assert list(copier.copy(site.volume, [ino])) == [[(ino, None)]]
    assert list(releaser.verify(site.volume, [ino])) == [(ino, None)]


# -- uploads -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("step", [1, 700, PART, 3000, len(DATA)])
def test_parts_have_equal_sizes_whatever_the_chunks(bucket: ScriptedBucket, target: S3Target, step: int):
    target.put("name", (DATA[at : at + step] for at in range(0, len(DATA), step)))
    assert (bucket.objects, bucket.count("part")) == ({"name": DATA}, 6)


def test_the_largest_object_is_within_the_limits_on_parts():
    assert s3.PART_SIZE >= 5 << 20
    assert packs.OBJECT_SIZE <= 10_000 * s3.PART_SIZE


def test_an_upload_goes_on_at_once_when_the_target_is_back(
    bucket: ScriptedBucket, target: S3Target, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(retries, "PAUSE_MIN", 3600)
    bucket.rule = refusing("put", ERROR)
    upload = threading.Thread(target=target.put, args=("name", [b"data"], 3600), daemon=True)
    upload.start()
    wait_until(lambda: target.stall, "the first failure")
    bucket.rule = lambda request: None
    target.recover()
    upload.join(60)
    assert bucket.objects == {"name": b"data"}


@pytest.mark.parametrize(
    ("operation", "key", "refusal"),
    [
        ("create", "packs/", ERROR),
        ("part", "packs/", ERROR),
        ("part", "packs/", (400, "RequestTimeout")),
        ("part", "packs/", (401, "Unauthorized")),
        ("complete", "packs/", (502, "BadGateway")),
        ("put", "packs/", ERROR),
        ("put", "catalog/", ERROR),
    ],
)
def test_an_outage_does_not_discard_an_upload(
    bucket: ScriptedBucket, site: ArchiveModel, monkeypatch: pytest.MonkeyPatch, operation: str, key: str, refusal
):
    ino = site.write("folder/file")
    monkeypatch.setattr(packs, "OBJECT_SIZE", 4 * PART if operation != "put" else PART - 1)
    bucket.rule, before = refusing(operation, refusal, 5, key), set(bucket.objects)
    bucket.accepted = 0
    copy(site, ino)
    assert bucket.accepted == sum(len(data) for name, data in bucket.objects.items() if name not in before)
    assert len({packs.pack_of(name) for name in bucket.objects} - {None}) == 1
    assert (bucket.uploads, site.volume.notes("upload")) == ({}, {})


@pytest.mark.parametrize("operation", ["create", "part", "complete"])
def test_a_lost_response_leaves_no_upload(bucket: ScriptedBucket, site: ArchiveModel, operation: str):
    def lose_once(request: Request) -> None:
        request.loses_response = request.operation == operation and not next(calls)

    ino, calls = site.write("file"), count()
    bucket.rule = lose_once
    copy(site, ino)
    assert len([name for name in bucket.objects if name.startswith("packs/")]) == 1
    assert (bucket.uploads, site.volume.notes("upload")) == ({}, {})


@pytest.mark.parametrize("refusal", [(409, "ConditionalRequestConflict"), (503, "SlowDown"), (400, "BadDigest")])
def test_any_upload_is_repeated_for_a_moment(
    bucket: ScriptedBucket, target: S3Target, monkeypatch: pytest.MonkeyPatch, refusal: tuple[int, str]
):
    monkeypatch.setattr(retries, "REQUEST_PATIENCE", 60)
    bucket.rule = refusing("put", refusal, 2)
    target.put("name", [b"one"])
    assert bucket.objects == {"name": b"one"}


@pytest.mark.parametrize("refusal", [(409, "ConditionalRequestConflict"), (404, "NoSuchUpload")])
def test_an_upload_that_cannot_be_completed_is_started_anew(bucket: ScriptedBucket, site: ArchiveModel, refusal):
    ino = site.write("file")
    bucket.rule = refusing("complete", refusal, 1)
    copy(site, ino)
    assert bucket.uploads == {}


def test_an_upload_for_a_waiting_program_outlasts_an_outage(bucket: ScriptedBucket, site: ArchiveModel):
    ino = site.write("file")
    site.scan()
    site.let_pass(COPY_AFTER)
    site.volume.capacity -= site.volume.data_space()[0]
    bucket.rule = refusing("part", ERROR, 20)
    release_files(site.volume, is_urgent=True)
    assert not site.volume.inode(ino).online_blocks
    assert bucket.uploads == {}


def test_an_encrypted_upload_has_equal_parts_and_repeats_the_same_bytes(bucket: ScriptedBucket):
    key = ArchiveKey.new()
    target = open_target(Policy(key.archive, "s3://bucket", bucket.url, is_encrypted=True), key)
    bucket.rule = refusing("part", ERROR, 4)
    target.put("name", [DATA[:700], DATA[700:]], 100)
    parts = [(it.query["partNumber"], it.body) for it in bucket.requests if it.operation == "part"]
    assert (len(parts), len(set(parts))) == (10, 6)
    assert not any(header.lower().startswith("x-amz-meta") for it in bucket.requests for header in it.headers)
    assert (b"".join(target.get("name", 1000, 50)), bucket.count("get")) == (DATA[1000:1050], 1)


@pytest.mark.parametrize("is_moved", [False, True])
def test_a_waiting_upload_shows_its_error_and_can_be_ended(bucket: ScriptedBucket, target: S3Target, is_moved: bool):
    def chunks() -> Iterator[bytes]:
        yield DATA[:PART]
        deadline = time.monotonic() + 60
        while "InternalError" not in target.stall:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        if not is_moved:
            raise KeyboardInterrupt
        target.retire()

    bucket.rule, begun = refusing("part", ERROR), time.monotonic()
    with pytest.raises(TargetError if is_moved else KeyboardInterrupt):
        target.put("name", chunks(), 100)
    assert (bucket.uploads, target.stall, time.monotonic() - begun < 90) == ({}, "", True)


@pytest.mark.parametrize("first", ["create", "part", "complete"])
def test_an_upload_that_could_not_be_aborted_is_aborted_later(bucket: ScriptedBucket, site: ArchiveModel, first: str):
    def go_down(request: Request) -> None:
        if seen:
            raise Refusal(*ERROR)
        if request.operation == first:
            seen.append(request)
            request.loses_response = first == "create"
            if first != "create":
                raise Refusal(*ERROR)

    seen: list[Request] = []
    bucket.rule = go_down
    with pytest.raises(TargetError):
        site.volume.target.put("name", [DATA])
    with pytest.raises(TargetError):
        site.volume.abort_abandoned_uploads()
    assert len(bucket.uploads) == 1
    bucket.rule = lambda request: None
    site.volume.abort_abandoned_uploads()
    assert (bucket.uploads, site.volume.notes("upload")) == ({}, {})


def test_a_running_upload_is_not_aborted(bucket: ScriptedBucket, site: ArchiveModel):
    def chunks() -> Iterator[bytes]:
        yield DATA
        site.volume.abort_abandoned_uploads()

    site.volume.target.put("name", chunks())
    assert bucket.objects["name"] == DATA


def test_a_discarded_upload_is_not_taken_for_a_completed_one(bucket: ScriptedBucket, target: S3Target):
    bucket.rule = refusing("complete", (404, "NoSuchUpload"))
    with pytest.raises(TargetError) as failure:
        target.put("name", [DATA])
    assert not isinstance(failure.value, ObjectExists)


# -- downloads ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("offset", "length"), [(0, None), (5, None), (5, 4000), (5, 10**6)])
def test_a_broken_download_continues_where_it_ended(
    bucket: ScriptedBucket, target: S3Target, monkeypatch: pytest.MonkeyPatch, offset: int, length: int | None
):
    def rule(request: Request) -> None:
        request.breaks_after = 1500
        if next(calls) in (1, 2, 3):
            raise Refusal(*ERROR)

    monkeypatch.setattr(retries, "REQUEST_PATIENCE", 60)
    monkeypatch.setattr(s3, "CHUNK_SIZE", 1000)
    bucket.objects["name"], bucket.rule, calls = DATA, rule, count()
    assert b"".join(target.get("name", offset, length)) == DATA[offset:][:length]


def test_an_object_that_shrinks_during_a_download_is_an_error(
    bucket: ScriptedBucket, target: S3Target, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(retries, "REQUEST_PATIENCE", 60)
    monkeypatch.setattr(s3, "CHUNK_SIZE", 1000)
    bucket.objects["name"], bucket.rule = DATA, lambda request: setattr(request, "breaks_after", 1000)
    chunks = target.get("name")
    bucket.objects["name"] = next(chunks)
    with pytest.raises(TargetError):
        next(chunks)


def test_a_failing_object_uses_up_the_patience_only_once(
    bucket: ScriptedBucket, target: S3Target, monkeypatch: pytest.MonkeyPatch
):
    bucket.rule = refusing("get", ERROR, 4)
    for _ in range(2):
        with pytest.raises(TargetError):
            list(target.get("name"))
        monkeypatch.setattr(retries, "REQUEST_PATIENCE", 60)
    assert bucket.count("get") == 4


# -- credentials -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "refusal", [(401, "Unauthorized"), (400, "TokenRefreshRequired"), (403, "AccessDenied"), (403, "NewKindOfRefusal")]
)
def test_a_new_key_is_used_after_any_rejection(bucket: ScriptedBucket, target: S3Target, tmp_path: Path, refusal):
    def reject_old_key(request: Request) -> None:
        if f"Credential={KEY}/" in request.headers["Authorization"]:
            raise Refusal(*refusal)

    def chunks() -> Iterator[bytes]:
        yield DATA[: 4 * PART]
        (tmp_path / "credentials").write_text("[default]\naws_access_key_id=new\naws_secret_access_key=b\n")
        bucket.rule = reject_old_key
        yield DATA[4 * PART :]

    target.put("name", chunks())
    assert bucket.objects == {"name": DATA}


EXPIRED = {"Version": 1, "AccessKeyId": "a", "SecretAccessKey": "b", "Expiration": "2020-01-01T00:00:00Z"}


@pytest.mark.parametrize("output", [json.dumps(EXPIRED), "", "[]", None], ids=["expired", "empty", "list", "fails"])
def test_a_bad_source_of_credentials_is_an_error_until_it_works(target: S3Target, tmp_path: Path, output: str | None):
    (tmp_path / "credentials").unlink()
    (tmp_path / "config").write_text(f"[default]\ncredential_process = cat {tmp_path}/output\n")
    if output is not None:
        (tmp_path / "output").write_text(output)
    with pytest.raises(TargetError, match="renew the credentials"):
        target.put("name", [b"one"])
    (tmp_path / "output").write_text(json.dumps(EXPIRED | {"Expiration": "2100-01-01T00:00:00Z"}))
    target.put("name", [b"one"])


@pytest.mark.parametrize(("pause", "searches"), [(600, 1), (0, 3)])
def test_a_metadata_service_without_credentials_is_left_alone(
    target: S3Target, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pause: float, searches: int
):
    monkeypatch.setattr(s3_client, "METADATA_PAUSE_MIN", pause)
    (tmp_path / "credentials").unlink()
    with ScriptedBucket().serving() as metadata:
        metadata.rule = refusing("get", (404, "NotFound"))
        monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", metadata.url)
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "false")
        for _ in range(3):
            with pytest.raises(TargetError, match="needs the line"):
                target.marker()
        credentials(tmp_path)
        assert (target.marker(), metadata.count("get")) == ("", searches)


@pytest.mark.parametrize(
    ("code", "skew", "text"),
    [("RequestTimeTooSkewed", 0, "synchronize the clocks"), ("AccessDenied", 3600, "is 60 minutes behind")],
)
def test_a_skewed_clock_is_named(bucket: ScriptedBucket, target: S3Target, code: str, skew: int, text: str):
    def rule(request: Request) -> None:
        request.response_headers["Date"] = formatdate(time.time() + skew + 15, usegmt=True)
        raise Refusal(403, code)

    bucket.rule = rule
    with pytest.raises(TargetError, match=text):
        target.marker()


# -- init --------------------------------------------------------------------------------------------------------------


def test_the_test_of_a_target_leaves_nothing_behind(bucket: ScriptedBucket, target: S3Target, caplog):
    target.test()
    assert (bucket.objects, bucket.uploads, caplog.text) == ({}, {}, "")


@pytest.mark.parametrize("operation", ["put", "get", "list", "delete", "create", "part", "complete", "abort"])
def test_init_notices_a_missing_permission(bucket: ScriptedBucket, target: S3Target, operation: str):
    bucket.rule = refusing(operation, (403, "AccessDenied"))
    with pytest.raises(TargetError, match="check the permissions"):
        target.test()


def test_init_warns_if_it_may_not_thaw(bucket: ScriptedBucket, target: S3Target, caplog):
    bucket.rule = refusing("restore", (403, "AccessDenied"))
    target.test()
    assert "allow s3:RestoreObject" in caplog.text


@pytest.mark.parametrize("operation", ["put", "complete"])
@pytest.mark.parametrize("is_ignored", [False, True])
def test_init_names_a_server_without_conditional_writes(
    bucket: ScriptedBucket, target: S3Target, operation: str, is_ignored: bool
):
    def rule(request: Request) -> None:
        if request.operation == operation and request.headers.pop("If-None-Match") and not is_ignored:
            raise Refusal(501, "NotImplemented")

    bucket.rule = rule
    with pytest.raises(TargetError, match="must support If-None-Match"):
        target.test()
    assert (bucket.objects, bucket.uploads) == ({}, {})


# -- cold storage ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_in_progress", [False, True])
def test_a_thaw_asks_once_for_each_pack(
    bucket: ScriptedBucket, site: ArchiveModel, monkeypatch: pytest.MonkeyPatch, is_in_progress: bool
):
    monkeypatch.setattr(cold, "LIFETIME", 600)
    monkeypatch.setattr(s3, "PART_SIZE", 1 << 20)
    inos = [site.write(f"file{number}") for number in range(10)]
    pipeline.copy_and_release(site.volume, inos)
    bucket.cold = {name for name in bucket.objects if name.startswith("packs/")}
    if is_in_progress:
        bucket.rule = refusing("restore", (409, "RestoreAlreadyInProgress"))
    bucket.requests.clear()
    assert ["being thawed" in str(error) for _, error in recall.recall_all(site.volume, inos)] == [True] * 10
    assert [it.operation for it in bucket.requests] == ["get", "head", "restore"]


def test_a_reader_notices_the_end_of_a_thaw(
    bucket: ScriptedBucket, site: ArchiveModel, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(cold, "LIFETIME", 0)
    pipeline.copy_and_release(site.volume, [ino := site.write("file")])
    bucket.cold, reader = set(bucket.objects), PackReader(site.volume)
    for _ in range(2):
        with pytest.raises(ColdObject):
            recall.recall(site.volume, reader, ino)
    bucket.cold.clear()
    recall.recall(site.volume, reader, ino)
    assert site.state(ino) == "copied"
    assert [it.key.startswith("packs/") for it in bucket.requests if it.operation == "restore"].count(True) == 1
