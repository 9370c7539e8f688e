"""The generic tests of xfstests, from a build that the user provides."""

import contextlib
import os
import pwd
import re
import shlex
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from scoutfs.host.mount_table import mount_table
from tests.conformance.given import program
from tests.conformance.running import Outcome, Place, Unavailable, end, last_line
from tests.mounted.cluster import BIN
from tests.shards import WHOLE, Shard

USERS = ("fsgqa", "fsgqa2", "123456-fsgqa")
"""Users that the tests of permissions and quotas need."""
CONFIG = """\
export FSTYP=fuse FUSE_SUBTYP=.scoutfs
export TEST_DEV={test} TEST_DIR={work}/test SCRATCH_DEV={scratch} SCRATCH_MNT={work}/scratch
export MOUNT_PROG={work}/mount UMOUNT_PROG={work}/umount DF_PROG="{work}/df -T -P"
export RESULT_BASE={work}/results
pkill() {{ command pkill --session 0 "$@"; }}  # the suite kills by name
export -f pkill
"""
MOUNT = """\
#!/usr/bin/env bash
# Has `mount -t fuse.scoutfs` go to the mount helper of this project.
words=()
while (( $# )); do
    if [[ $1 == -t && $2 == fuse.scoutfs ]]; then ours=1; shift; else words+=("$1"); fi
    shift
done
if [[ -z ${{ours:-}} ]]; then exec mount "${{words[@]}}"; fi
if [[ ${{words[*]}} == *norecovery* ]]; then exec {bin}/mount.scoutfs "${{words[@]}}"; fi
exec {bin}/mount.scoutfs -o quorum_slot_nr=0,wait=60 "${{words[@]}}"
"""
UMOUNT = """\
#!/usr/bin/env bash
# Keeps the internal errors of a volume, and returns when it has left its cluster, so that it can be mounted again.
target=$(findmnt -nf -t fuse.scoutfs,fuseblk.scoutfs -o target "${{@: -1}}") || exec umount "$@"
timeout 10 cat "$target/.scoutfs/errors" >>{work}/errors 2>/dev/null
{bin}/umount.scoutfs "$@" 2>/dev/null || exec umount "$@"
"""
DF = """\
#!/usr/bin/env bash
# The suite knows filesystems of type fuse, and none of the types below it.
df "$@" | sed 's/ fuse[a-z]*\\.scoutfs / fuse         /'
"""
PLACES = ("test", "scratch")
BEGIN = re.compile(r"^(generic/\d+)", re.MULTILINE)
"""What `check` prints when a test begins; the result follows in the same line."""


def xfstests(
    given: Path, selection: Sequence[str], seconds: float, volume: Callable[[int], Path], shard: Shard = WHOLE
) -> Callable[[Place], Outcome]:
    """Return the suite of some generic tests, in a directory where xfstests was built.

    selection: groups and tests, such as `generic/quick` and `generic/001`
    seconds: time limit of one test
    volume: makes a new volume with one member; takes a number that differs for the volumes that are mounted together
    """

    def suite(place: Place) -> Outcome:
        """xfstests: the generic tests, two volumes."""
        program(given, "check")
        tests = [test for test in _selected(given, selection) if shard.has(test) and not place.excluded(test)]
        _check_users()
        work, outcome = place.logs.absolute() / "xfstests", Outcome()
        # `check` has no time limits: a test that exceeds ours ends it, and the rest runs on new volumes
        while tests:
            volumes = [volume(nr) for nr in (1, 2)]
            _prepare(work, volumes)
            try:
                count = _check(given, tests, seconds, place, work, outcome)
            finally:
                _unmount(work)
            for name, image in zip(PLACES, volumes, strict=True):
                check = f"fsck of {name} after {tests[count - 1]}"
                if failure := place.run(check, BIN / "fsck.scoutfs", image, seconds=3600):
                    outcome.note(check, failure)
            tests = tests[count:]
        if (work / "errors").exists() and (work / "errors").read_text().strip():
            outcome.note("errors of the mounts", str(work / "errors"))
        return outcome

    return suite


def _selected(given: Path, selection: Sequence[str]) -> list[str]:
    """Return the tests of a selection: each line of `group.list` has the number and the groups of a test."""
    listing = given / "tests" / "generic" / "group.list"
    if not listing.is_file():
        raise Unavailable(f"{listing} is missing: build xfstests first")
    lines = [line.partition("#")[0].split() for line in listing.read_text().splitlines()]
    tests = []
    for name in selection:
        found = [f"generic/{words[0]}" for words in lines if name.removeprefix("generic/") in words]
        if not found:
            raise Unavailable(f"{listing} has no test or group {name}")
        tests += found
    return sorted(set(tests))


def _check_users() -> None:
    """Raise Unavailable unless the users of xfstests exist: without them many tests do not run."""
    known = {user.pw_name for user in pwd.getpwall()}
    missing = [user for user in USERS if user not in known]
    if missing:
        commands = "; ".join(f"useradd -m {user}" for user in missing)
        raise Unavailable(f"xfstests needs the users {' and '.join(missing)}: {commands}")


def _prepare(work: Path, volumes: Sequence[Path]) -> None:
    """Write the configuration of `check`, and the programs that it names."""
    for name in (*PLACES, "results"):
        (work / name).mkdir(parents=True, exist_ok=True)
    devices = {name: shlex.quote(str(image)) for name, image in zip(PLACES, volumes, strict=True)}
    for name, text in (("config", CONFIG), ("mount", MOUNT), ("umount", UMOUNT), ("df", DF)):
        (work / name).write_text(text.format(bin=BIN, work=work, **devices))
        (work / name).chmod(0o755)


def _check(given: Path, tests: Sequence[str], seconds: float, place: Place, work: Path, outcome: Outcome) -> int:
    """Run `check` until it ends or a test exceeds its time; return the number of tests that have a result."""
    log = place.log(f"from {tests[0]}")
    with log.open("wb") as output:
        process = subprocess.Popen(
            ["./check", *tests],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            cwd=given,
            env={**os.environ, "HOST_OPTIONS": str(work / "config")},
            start_new_session=True,
        )
    begun: dict[str, float] = {}
    latest, status = time.monotonic(), None
    try:
        while status is None and time.monotonic() < latest + seconds:
            with contextlib.suppress(subprocess.TimeoutExpired):
                status = process.wait(0.25)
            for test in BEGIN.findall(log.read_text(errors="replace")):
                latest = begun.setdefault(test, time.monotonic())
    finally:
        end(process)
    if not begun:
        outcome.note("check", f"it has started no test: {last_line(log)} ({log})")
        outcome.not_run |= dict.fromkeys(tests, "check has failed")
        return len(tests)
    parts = BEGIN.split(log.read_text(errors="replace"))
    printed = dict(zip(parts[1::2], parts[2::2], strict=True))
    for (test, start), stop in zip(begun.items(), [*list(begun.values())[1:], time.monotonic()], strict=True):
        outcome.seconds[test] = stop - start
        result = printed[test].partition("\n")[0].strip()
        if not_run := re.search(r"\[not run\] *(.*)", result):
            outcome.not_run[test] = not_run[1]
        elif re.fullmatch(r"(\d+s \.\.\. +)?\d+s", result):
            outcome.note(test, None)
        elif status is None and start == latest:
            outcome.note(test, f"it did not end within {seconds:.0f} s ({log})")
        else:
            outcome.note(test, f"{result.removeprefix('- ') or 'no result'} ({log})")
    return len(begun)


def _unmount(work: Path) -> None:
    """Unmount what a test has left mounted: cleanly if it can, else by force."""
    for entry in reversed(mount_table()):
        if entry.target.startswith(f"{work}/"):
            for command in ([BIN / "umount.scoutfs"], [BIN / "umount.scoutfs", "-f"], ["umount", "-i", "-l"]):
                words = ["timeout", "60", *command, entry.target]
                if subprocess.run(words, check=False, capture_output=True).returncode == 0:
                    break
