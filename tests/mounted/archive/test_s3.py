"""An S3 target on good and bad days."""

import contextlib
import random
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tests.mounted.archive.servers import Exchange, Proxy, SeaweedFS, credentials, s3_client
from tests.mounted.archive.site import MIB, Site, read
from tests.mounted.cluster import Cluster, cluster_in, wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SeaweedFS]:
    with contextlib.closing(SeaweedFS(tmp_path_factory.mktemp("s3"))) as started:
        yield started


@pytest.fixture(scope="module")
def proxy(server: SeaweedFS) -> Iterator[Proxy]:
    with Proxy(server.address).serving() as started:
        yield started


@pytest.fixture(scope="module")
def site(proxy: Proxy, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    for cluster in cluster_in(tmp_path_factory.mktemp("archive")):
        made = Site(cluster)
        made.archive("init", made.root, "s3://bucket/some/prefix", "--endpoint-url", proxy.url)
        made.serve()
        yield made


def drop(exchange: Exchange) -> None:
    raise ConnectionError


def refuse_puts(status: int, code: str, exchange: Exchange) -> None:
    if exchange.method == "PUT":
        exchange.refuse(status, code)


def falsify(method: str, exchange: Exchange) -> None:
    if exchange.method == method and "/packs/" in exchange.path and exchange.body:
        exchange.falsify()


def test_small_files_share_requests_and_large_ones_are_split(site: Site, proxy: Proxy, cluster: Cluster):
    files, seen = dict(site.file(f"many/{number}", 16384) for number in range(100)), list[Exchange]()
    with proxy.failing(lambda exchange: exchange.status and "/packs/" in exchange.path and seen.append(exchange)):
        site.archive("release", site.root / "many")
        site.archive("recall", site.root / "many")
    assert ([each.method for each in seen].count("PUT"), len(seen) < 25) == (1, True)
    files |= [site.file("many/large", 21 * MIB, "release")]
    assert len(site.listed(site.root / "many/large")["objects"]) == 3
    new = Site(cluster)
    new.archive("restore", new.root, "s3://bucket/some/prefix/", "--endpoint-url", proxy.url)
    new.archive("recall", new.root / "many")
    assert all((new.root / "many" / path.name).read_bytes() == data for path, data in files.items())


@pytest.mark.parametrize("readers", [1, 8])
def test_programs_read_small_files_in_any_order_with_few_requests(site: Site, proxy: Proxy, readers: int):
    files, seen = dict(site.file(f"any-{readers}/{number}", 20_000) for number in range(60)), list[Exchange]()
    paths = random.Random(readers).sample(list(files), len(files))
    with proxy.failing(lambda it: it.status and it.method == "GET" and "/packs/" in it.path and seen.append(it)):
        site.archive("release", paths[0].parent)
        assert 60 * 20_000 <= sum(len(each.body) for each in seen) <= 1.15 * 60 * 20_000
        seen.clear()
        with ThreadPoolExecutor(readers) as pool:
            assert list(pool.map(read, paths)) == [files[path] for path in paths]
    assert len(seen) <= 6


@pytest.mark.parametrize(
    ("fault", "text"),
    [
        (drop, "check the server and the network"),
        (partial(refuse_puts, 507, "QuotaExceeded"), "enlarge the target"),
        (partial(refuse_puts, 403, "AccessDenied"), "check the permissions"),
        (partial(falsify, "PUT"), "received different data"),
    ],
)
def test_nothing_is_released_without_a_good_copy(site: Site, proxy: Proxy, tmp_path: Path, fault, text: str):
    path, _ = site.file(tmp_path.name)
    with proxy.failing(fault):
        assert text in site.refusal("release", path)
    assert site.state(path) == "new"


@pytest.mark.parametrize(
    ("fault", "text"), [(drop, "the network"), (lambda it: it.refuse(400, "ExpiredToken"), "renew")]
)
def test_readers_wait_for_the_target(site: Site, proxy: Proxy, tmp_path: Path, fault, text: str):
    path, data = site.file(tmp_path.name, action="release")
    with proxy.failing(fault):
        reader = site.cluster.start("cp", str(path), str(tmp_path))
        wait_until(lambda: [it for it in site.status()["waiters"] if text in it["for"]], "the reason", 60)
        credentials(site.cluster.directory, "wrong")
    assert "renew the credentials" in site.refusal("verify", path)
    credentials(site.cluster.directory)
    assert (reader.wait(60), read(tmp_path / path.name)) == (0, data)


def test_all_backoffs_end_when_the_target_is_back(cluster: Cluster, proxy: Proxy, tmp_path: Path):
    site = Site(cluster)
    pauses = "jobs.waiters.PAUSE_MIN jobs.waiters.PAUSE_MAX jobs.probe.PAUSE service.RETRY_MIN service.RETRY_MAX"
    cluster.constants |= {f"scoutfs.archive.{name}": 3600 for name in pauses.split()}
    site.archive("init", site.root, f"s3://bucket/{tmp_path.name}", "--endpoint-url", proxy.url)
    path, data = site.file("offline", action="release")
    with proxy.failing(drop):
        site.serve()
        reader = cluster.start("cp", str(path), str(tmp_path))
        wait_until(lambda: [it for it in site.status()["waiters"] if "the network" in it["for"]], "the reason", 60)
        site.await_problem("cataloging")
    assert (reader.wait(60), read(tmp_path / path.name)) == (0, data)
    wait_until(lambda: site.status()["problems"] == [], "the recovery", 60)


def test_a_stuck_write_to_the_catalog_holds_up_no_reader(cluster: Cluster, proxy: Proxy, tmp_path: Path):
    def hold_catalog(exchange: Exchange) -> None:
        if exchange.method == "PUT" and "/catalog/" in exchange.path:
            is_held.set()
            go.wait(200)

    site, is_held, go = Site(cluster), threading.Event(), threading.Event()
    site.archive("init", site.root, f"s3://bucket/{tmp_path.name}", "--endpoint-url", proxy.url)
    (path, data), (other, _) = site.file("offline", 3 * MIB, "release"), site.file("new")
    with proxy.failing(hold_catalog):
        site.serve()
        copying = cluster.fork("scoutfs", "archive", "copy", str(other))
        assert is_held.wait(60)
        assert read(path) == data
        go.set()
    assert copying.wait(60) == 0


def test_lost_responses_and_corrupt_bytes_are_retried(site: Site, proxy: Proxy):
    def once(method: str, fault, exchange: Exchange) -> None:
        if exchange.status and exchange.method == method and (kind := (method, "/packs/" in exchange.path)) not in seen:
            seen.add(kind)
            fault(exchange)

    seen = set[tuple[str, bool]]()
    with proxy.failing(partial(once, "PUT", drop)):
        path, data = site.file("repeated", action="release")
    with proxy.failing(partial(once, "GET", partial(falsify, "GET"))):
        assert read(path) == data


def test_a_stalled_upload_is_a_problem_and_is_aborted_after_a_kill(cluster: Cluster, server: SeaweedFS, proxy: Proxy):
    def refuse_parts(exchange: Exchange) -> None:
        if "partNumber" in exchange.path:
            exchange.refuse(503, "SlowDown")

    def uploads() -> list[object]:
        return server.client.list_multipart_uploads(Bucket="bucket", Prefix="killed/").get("Uploads", [])

    site = Site(cluster)
    cluster.constants["scoutfs.archive.targets.retries.UPLOAD_PATIENCE"] = 600
    site.archive("init", site.root, "s3://bucket/killed", "copy-after=1s", "--endpoint-url", proxy.url)
    path, _ = site.file("large", 9 * MIB)
    with proxy.failing(refuse_parts):
        service = site.serve()
        site.await_problem("uploading is failing")
        assert len(uploads()) == 1
        service.kill()
        service.wait(60)
    site.serve()
    wait_until(lambda: site.state(path) == "copied" and not uploads(), "the copy and the abort", 60)


def test_slow_recalls_of_one_user_leave_room_for_others(site: Site, proxy: Proxy):
    slow, go = [site.file(f"slow/{number}")[0] for number in range(8)], threading.Event()
    site.archive("release", site.root / "slow")
    (path, data), pack = site.file("quick", action="release"), site.listed(slow[0])["objects"][0]
    with proxy.failing(lambda exchange: pack in exchange.path and go.wait(100)):
        readers = [site.cluster.start("sh", "-c", f"exec setpriv --reuid=7 cksum <{each}") for each in slow]
        wait_until(lambda: [it["uid"] for it in site.status()["waiters"]] == [7] * 8, "the waiters")
        assert read(path, 20) == data
        go.set()
    assert [reader.wait(60) for reader in readers] == [0] * 8


def test_a_slow_recall_fails_neither_of_two_writers(site: Site, proxy: Proxy):
    (path, data), go = site.file("two-writers", action="release"), threading.Event()
    with proxy.failing(lambda exchange: "/packs/" in exchange.path and go.wait(100)):
        writers = [site.cluster.start("sh", "-c", f"exec printf x 1<>{path}") for _ in range(2)]
        wait_until(lambda: float(site.mount.read("requests").partition(" ")[0] or 0) > 2, "a long wait")
        go.set()
    assert ([writer.wait(60) for writer in writers], read(path)) == ([0, 0], b"x" + data[1:])


def test_a_deleted_object(site: Site, server: SeaweedFS):
    path, _ = site.file("deleted", action="release")
    server.client.delete_object(Bucket="bucket", Key=f"some/prefix/{site.listed(path)['objects'][0]}")
    assert "Input/output error" in site.cluster.run("cat", str(path), check=False).stderr
    site.await_problem(f"{path}: its copy is missing")


@pytest.mark.parametrize("works_at_first", [False, True])
def test_a_host_that_cannot_reach_the_target_hands_over_the_background_jobs(
    cluster: Cluster, proxy: Proxy, tmp_path: Path, works_at_first: bool
):
    def refuse_first_host(exchange: Exchange) -> None:
        if "first-host" in exchange.user_agent:
            exchange.refuse(403, "InvalidAccessKeyId")
        elif exchange.method == "PUT":
            uploaded.set()

    site, uploaded = Site(cluster), threading.Event()
    cluster.constants |= {"scoutfs.archive.jobs.probe.PATIENCE": 0, "scoutfs.archive.jobs.probe.PAUSE": 2}
    del cluster.constants["scoutfs.archive.service.TICK"]  # two services that poll quickly saturate a slow processor
    site.archive("init", site.root, f"s3://bucket/{tmp_path.name}", "copy-after=1s", "--endpoint-url", proxy.url)
    other = cluster.mount(site.volume)

    def start_first_host() -> None:
        cluster.environment["AWS_EXECUTION_ENV"] = "first-host"  # boto3 adds it to the User-Agent header
        site.serve()
        del cluster.environment["AWS_EXECUTION_ENV"]

    if works_at_first:
        start_first_host()
        early, _ = site.file("early")
        wait_until(lambda: site.state(early) == "copied", "the first copy", 60)
    with proxy.failing(refuse_first_host):
        if not works_at_first:
            start_first_host()
            site.await_problem("recalling is failing on this host")  # although no program has needed the target yet
        path, _ = site.file("file")
        # Without a better host, the jobs stay where they are, and other hosts learn which one is failing.
        failure = f" failing on {socket.gethostname()}: "
        wait_until(lambda: failure in site.archive("status", other.directory, check=False).stdout, "the report", 60)
        site.serve(other)
        # Before the upload, a command for each poll would only slow down the services.
        wait_until(lambda: uploaded.is_set() and site.state(path) == "copied", "the copy by the other host", 60)
        site.await_problem("recalling is failing on this host")
    wait_until(lambda: site.status()["problems"] == [], "the recovery", 60)


def test_cold_storage_thaws(cluster: Cluster):
    def thaw_slowly(exchange: Exchange) -> None:
        if "?restore" in exchange.path:
            exchange.refuse(409, "RestoreAlreadyInProgress")

    host, port = cluster.slot_addresses(2)[1].split(",")
    cluster.start("sh", "-c", f"exec moto_server -H {host} -p {port} >/dev/null 2>&1")
    site = Site(cluster)
    wait_until(lambda: not socket.create_connection((host, int(port))).close(), "the start of moto", 100)
    with Proxy(f"{host}:{port}").serving() as proxy, contextlib.closing(s3_client(proxy.upstream)) as client:
        client.create_bucket(Bucket="cold")
        site.archive("init", site.root, "s3://cold", "--endpoint-url", proxy.url)
        path, data = site.file("file", 2 * MIB, "copy")
        pack = {"Bucket": "cold", "Key": site.listed(path)["objects"][0]}
        client.copy_object(**pack, CopySource=pack, StorageClass="GLACIER")  # as a lifecycle rule does
        site.archive("release", path)
        site.serve()
        with proxy.failing(thaw_slowly):
            reader = cluster.start("cp", str(path), str(cluster.directory))
            wait_until(lambda: "being thawed" in site.archive("status", site.root, check=False).stdout, "the thaw", 60)
        assert (reader.wait(100), read(cluster.directory / "file")) == (0, data)
