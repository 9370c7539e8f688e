"""Compare a mounted volume with POSIX, Linux and the expectations of many programs.

Each suite runs on its own volume, which must be undamaged afterwards, with an ext4 filesystem for comparison.
docs/internals/testing.md says which tests are excluded, and why.  Needs root, FUSE, loop devices and some GiB below
the temporary directory (TMPDIR).  The exit status is 1 if any test failed.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.conformance import given
from tests.conformance.excluded import exclusions
from tests.conformance.running import Outcome, Place, Unavailable
from tests.conformance.suites import SUITES
from tests.conformance.xfstests import xfstests
from tests.mounted.cluster import Cluster, cluster_in
from tests.shards import SHARD_HELP, WHOLE, parse_shard

EXAMPLES = """\
examples:
  scripts/conformance                                everything that needs no sources: some hours
  scripts/conformance fsx git                        these two suites
  scripts/conformance --pjdfstest ~/pjdfstest        a suite that was built there, and no other
  scripts/conformance --fsx ~/xfstests --fsstress ~/xfstests
  scripts/conformance --xfstests ~/xfstests          the group generic/quick
  scripts/conformance --xfstests ~/xfstests --tests generic/001 generic/mmap
"""
MEMBER = ("quorum_heartbeat_timeout_ms=5000", "wait=60")
REFERENCE = 64 << 30


@contextmanager
def ext4(cluster: Cluster) -> Iterator[Path]:
    """Mount a new ext4 filesystem."""
    image, directory = cluster.image("ext4.img", REFERENCE), cluster.directory / "ext4"
    directory.mkdir()
    cluster.run("mkfs.ext4", "-q", str(image))
    cluster.run("mount", "-o", "loop", str(image), str(directory))
    try:
        yield directory
    finally:
        subprocess.run(["umount", "-l", directory], check=False, timeout=60)


def run(name: str, suite: Callable[[Place], Outcome], cluster: Cluster, reference: Path, logs: Path) -> Outcome:
    """Run a suite on a new volume; the checks of the volume afterwards count as tests only if they fail."""
    volume = cluster.volume(1, loop=False)
    mount = cluster.mount(volume, 0, *MEMBER)
    places = [mount.directory / "work", reference / name]
    for directory in places:
        directory.mkdir()
        directory.chmod(0o777)
    try:
        outcome = suite(Place(name, *places, logs, EXCLUSIONS))
    finally:
        errors = mount.read("errors")
        (logs / f"{name}-mount.log").write_text(f"{mount.log()}\n{errors}\n{mount.read('requests')}")
    if errors:
        outcome.note("errors of the mount", errors)
    left = mount.umount(timeout=300, check=False)
    if left.returncode:
        outcome.note("umount", left.stderr)
    checked = cluster.run("fsck.scoutfs", volume.device, timeout=3600, check=False)
    if checked.returncode:
        outcome.note("fsck", checked.stdout + checked.stderr)
    return outcome


def report(name: str, outcome: Outcome, seconds: float) -> bool:
    """Print the result of a suite; return True if all tests passed."""
    failed = {
        test: text for test, text in outcome.failed.items() if not any(one.fits(name, test) for one in EXCLUSIONS)
    }
    known = len(outcome.failed) - len(failed)
    for test, text in failed.items():
        print(f"FAILED {name}, {test}: {text}")
    for test, text in outcome.not_run.items():
        print(f"not run: {name}, {test}: {text}")
    for test, took in sorted(outcome.seconds.items(), key=lambda item: item[1]):
        print(f"duration: {name}, {test}: {took:.0f} s")
    counts = f"{len(failed)} failed, {known} excluded, {len(outcome.not_run)} not run"
    print(f"{name:12} {outcome.ran - len(outcome.failed):6} passed, {counts}, {seconds:.0f} s", flush=True)
    return not failed


def further_volume(cluster: Cluster, slot: int) -> Path:
    """Make a volume with one member, with the address of another slot."""
    (cluster.directory / f"further{slot}.img").unlink(missing_ok=True)
    image = cluster.image(f"further{slot}.img", 160 << 30)
    cluster.run("mkfs.scoutfs", "-Q", f"0,{cluster.slot_addresses(slot + 1)[slot]}", str(image))
    return image


def chosen(args: argparse.Namespace, cluster: Cluster) -> dict[str, Callable[[Place], Outcome]]:
    """Return the suites to run, by name."""
    found = {name: SUITES[name] for name in args.suite}
    for name in ("pjdfstest", "fsx", "fsstress"):
        if getattr(args, name) is not None:
            found[f"given {name}"] = getattr(given, name)(getattr(args, name))
    if args.xfstests is not None:
        found["xfstests"] = xfstests(
            args.xfstests, args.tests, args.limit, partial(further_volume, cluster), args.shard
        )
    return found or SUITES


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="conformance", description=__doc__, epilog=EXAMPLES, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("suite", nargs="*", choices=[*SUITES, []], metavar="SUITE", help=", ".join(SUITES))
    parser.add_argument("--pjdfstest", type=Path, metavar="DIR", help="where pjdfstest was built")
    parser.add_argument("--fsx", type=Path, metavar="FILE|DIR", help="the original fsx, or where it was built")
    parser.add_argument("--fsstress", type=Path, metavar="FILE|DIR", help="fsstress, or where it was built")
    parser.add_argument("--xfstests", type=Path, metavar="DIR", help="where xfstests was built: its generic tests")
    parser.add_argument("--tests", nargs="+", default=["generic/quick"], help="groups and tests of xfstests")
    parser.add_argument("--shard", type=parse_shard, default=WHOLE, metavar="K/N", help=f"xfstests: {SHARD_HELP}")
    parser.add_argument("--limit", type=float, default=900, metavar="SECONDS", help="for each test of xfstests")
    parser.add_argument("--logs", type=Path, help="a directory for what the suites print (default: a new one)")
    args = parser.parse_args()
    if os.geteuid() != 0 or not os.path.exists("/dev/fuse"):
        parser.error("mounting needs root and FUSE")
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    logs = args.logs or Path(tempfile.mkdtemp(prefix="scoutfs-conformance-logs-"))
    logs.mkdir(parents=True, exist_ok=True)
    logs.chmod(logs.stat().st_mode | 0o011)  # the users of xfstests must reach its mounts there
    directory = Path(tempfile.mkdtemp(prefix="scoutfs-conformance-"))
    all_well = True
    try:
        for cluster in cluster_in(directory):
            with ext4(cluster) as reference:
                for name, suite in chosen(args, cluster).items():
                    begun = time.monotonic()
                    try:
                        outcome = run(name, suite, cluster, reference, logs)
                    except Unavailable as reason:
                        print(f"{name:12} not run: {reason}", flush=True)
                        continue
                    finally:
                        cluster.clean_up()
                    all_well &= report(name, outcome, time.monotonic() - begun)
    finally:
        shutil.rmtree(directory)
    print(f"what they printed: {logs}")
    return 0 if all_well else 1


EXCLUSIONS = exclusions()

if __name__ == "__main__":
    sys.exit(main())
