"""Audits by the service and by commands, as an administrator sees them."""

import json
import time

from scoutfs.archive.files.lock_files import RECORDS
from scoutfs.archive.files.policy import DAY
from scoutfs.archive.files.volume import ArchivedVolume
from tests.mounted.archive.site import Site, read
from tests.mounted.cluster import Cluster, wait_until


def test_the_service_finds_a_lost_pack_and_copies_what_is_online(cluster: Cluster):
    site = Site(cluster).init("scrub=0")
    (offline, data), (online, _) = site.file("offline"), site.file("online")
    site.archive("copy", site.root)
    site.archive("release", offline)
    pack = site.pack_of(online)
    saved = pack.rename(cluster.directory / "saved")
    assert "lacks the copies of 2 files" in site.refusal("collect", "--dry-run", site.root)
    volume = ArchivedVolume(str(site.root))
    with volume, volume.locked(RECORDS):
        volume.set_note("collect", time=time.time() - 8 * DAY)
    site.serve()
    site.await_problem("has lost or damaged the copies of 2 files")
    site.await_problem(f"{offline}: its copy is missing")
    assert (site.state(online), site.pack_of(online).exists()) == ("copied", True)
    assert "scoutfs_archive_audit_findings{" in cluster.run("scoutfs", "metrics", str(site.root)).stdout
    saved.rename(pack)
    site.archive("collect", site.root)
    wait_until(lambda: not site.status()["problems"], "a clean status", 60)
    assert read(offline) == data


def test_status_shows_when_all_copies_were_last_verified(cluster: Cluster):
    site = Site(cluster).init("scrub=30%")
    for number in range(4):
        site.file(str(number), action="release")
    for _ in range(2):
        assert site.status()["verified_age_secs"] is None
        assert json.loads(site.archive("collect", "--json", site.root).stdout)["verified"] == 2
    assert site.status()["verified_age_secs"] < 300
    assert "every copy was verified" in site.archive("status", site.root, check=False).stdout


def test_verify_replaces_a_damaged_catalog(cluster: Cluster):
    site = Site(cluster).init()
    site.file("file", action="copy")
    max(site.target.glob("catalog/*")).write_bytes(b"damaged")
    assert "a new full catalog has been written" in site.refusal("verify", site.root)
    site.archive("verify", site.root)


def test_a_dry_run_predicts_the_round_and_changes_nothing(cluster: Cluster):
    def objects() -> set[str]:
        return set(map(str, site.target.rglob("*")))

    site = Site(cluster).init()
    site.file("deleted", action="release")[0].unlink()
    for days in (31, 2):
        site.archive("collect", site.root)
        site.let_days_pass(days)
    before = objects()
    predicted = json.loads(site.archive("collect", "--dry-run", "--json", site.root).stdout)
    assert (predicted["deleted"], objects()) == (1, before)
    assert json.loads(site.archive("collect", "--json", site.root).stdout) == predicted
