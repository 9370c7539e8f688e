"""Suites that need no other sources: our own, and those of Debian packages and Python."""

import random
import shutil
import sys
import xml.etree.ElementTree as ElementTree
from collections.abc import Callable
from pathlib import Path

from tests.conformance import posix
from tests.conformance.running import Outcome, Place, Unavailable

PROJECT = Path(__file__).parents[2]
OPERATIONS = 200_000
HOUR = 3600.0

STRESSORS = """
access chdir chmod chown copy-file dentry dir dirdeep dirmany dnotify fallocate fcntl fiemap file-ioctl
filename flock fpunch fsize fstat getdent handle hdd inode-flags inotify io iomix lease link locka lockf
lockofd mknod open rename symlink sync-file touch utime verity xattr
"""
"""Stressors of stress-ng for filesystems, without those that need other directories."""

FIO = {
    "calls": "--ioengine=psync --rw=randrw --bsrange=512-128k",
    "in order": "--ioengine=psync --rw=write --bs=64k --fsync=64",
    "mapped": "--ioengine=mmap --rw=randwrite --bs=4k",
    "direct": "--ioengine=libaio --iodepth=16 --direct=1 --rw=randwrite --bsrange=4k-64k",
}
"""Options of fio by type of I/O."""

PYTHON = """
bz2 dbm fcntl file filecmp fileinput fileio ftplib genericpath glob gzip httpservers import io largefile
linecache lzma mailbox mmap os pathlib posix posixpath shelve shutil sqlite3 stat tarfile tempfile zipapp
zipfile
"""
"""Tests of Python that use files."""

GIT = """
export GIT_CONFIG_GLOBAL=/dev/null GIT_AUTHOR_NAME=x GIT_AUTHOR_EMAIL=x@y GIT_COMMITTER_NAME=x GIT_COMMITTER_EMAIL=x@y
git init -q first
cd first
for part in format scoutfs mount docs; do
    cp -a "$PROJECT/$part" .
    git add .
    git commit -qm "$part"
    git mv "$part" "moved-$part"
    git commit -qm "move $part"
done
test -z "$(git status --porcelain)"
git clone -q . ../second
git clone -q --no-hardlinks . ../third
git worktree add -q ../fourth HEAD~1
git gc -q --prune=now
git repack -qadf
for each in . ../second ../third; do git -C "$each" fsck --strict --full; done
for part in format scoutfs mount docs; do diff -r -x __pycache__ "$PROJECT/$part" "../third/moved-$part"; done
git checkout -q HEAD~4
test -z "$(git status --porcelain)"
"""

RSYNC = """
mkdir "$REFERENCE/tree"
cd "$REFERENCE/tree"
cp -a "$PROJECT/docs" "$PROJECT/scoutfs" .
ln docs/spec/* .
mkfifo -m 640 fifo
mknod device b 7 300
ln -s nowhere link
truncate -s 100M sparse
printf end >>sparse
chown 12:13 docs/*
chmod 6755 docs/man
touch -d @1.987654321 scoutfs/files
setfattr -n user.name -v value docs
setfacl -m u:1234:rwx,d:u:1234:rwx docs
same() { test -z "$(rsync -aHAXcni --delete "$REFERENCE/tree/" "$1/" | tee /dev/stderr)"; }
rsync -aHAXS . "$MOUNTED/copy/"
same "$MOUNTED/copy"
for file in docs/spec/*; do printf changed | dd status=none of="$file" bs=1 seek=5000 conv=notrunc; done
rsync -aHAX --inplace --no-whole-file . "$MOUNTED/copy/"
same "$MOUNTED/copy"
mkdir "$MOUNTED/tar"
tar --acls --xattrs -Scf - . | tar --acls --xattrs --same-owner -xf - -C "$MOUNTED/tar"
same "$MOUNTED/tar"
cp -a "$MOUNTED/copy" "$MOUNTED/cp"
same "$MOUNTED/cp"
"""


def needs(*commands: str) -> None:
    """Raise Unavailable if one of these commands is missing."""
    missing = [command for command in commands if shutil.which(command) is None]
    if missing:
        raise Unavailable(f"install {' and '.join(missing)}")


def fsx(place: Place) -> Outcome:
    """Random operations on one file, with mappings and without."""
    outcome = Outcome()
    for name, options in (("with mappings", ()), ("without mappings", ("--no-mmap",))):
        seed = str(random.randrange(1 << 32))
        command = [sys.executable, "-m", "tests.conformance.fsx", "-N", str(OPERATIONS), "--seed", seed, *options]
        outcome.note(name, place.run(name, *command, place.mounted / name, seconds=2 * HOUR, cwd=PROJECT))
    return outcome


def fsstress(place: Place) -> Outcome:
    """Random operations of several processes on the same names."""
    outcome = Outcome()
    command = [sys.executable, "-m", "tests.conformance.fsstress", "-p", "4", "-N", "20000"]
    outcome.note("names", place.run("names", *command, place.mounted, seconds=2 * HOUR, cwd=PROJECT))
    return outcome


def system_calls(place: Place) -> Outcome:
    """Every system call for files with every type of path and caller, compared with ext4."""
    calls, differences = posix.differences(place.mounted, place.reference)
    return Outcome(calls, differences)


def stress_ng(place: Place) -> Outcome:
    """Filesystem stressors of stress-ng, which verify their results."""
    needs("stress-ng")
    outcome = Outcome()
    for stressor in STRESSORS.split():
        if not place.excluded(stressor):
            options = [f"--{stressor}", "2", "--timeout", "5", "--verify", "--temp-path", place.mounted]
            outcome.note(stressor, place.run(stressor, "stress-ng", *options, seconds=HOUR / 6))
    return outcome


def dbench(place: Place) -> Outcome:
    """Operations of the clients of a file server."""
    needs("dbench")
    outcome = Outcome()
    outcome.note(
        "clients", place.run("clients", "dbench", "-x", "-t", "30", "-D", place.mounted, "4", seconds=HOUR / 6)
    )
    return outcome


def fio(place: Place) -> Outcome:
    """Write, read and compare data with several types of I/O."""
    needs("fio")
    outcome = Outcome()
    for name, options in FIO.items():
        common = ["--name=job", "--numjobs=2", "--size=64m", "--verify=crc32c", "--verify_fatal=1", "--group_reporting"]
        command = [
            "fio",
            f"--directory={place.mounted}",
            f"--filename_format={name}.$jobnum",
            *common,
            *options.split(),
        ]
        outcome.note(name, place.run(name, *command, seconds=HOUR / 6))
    return outcome


def python(place: Place) -> Outcome:
    """Python's own tests that use files: each must have the same result as on ext4."""
    results = []
    for name, top in (("mounted", place.mounted), ("ext4", place.reference)):
        report = place.logs / f"python-{name}.xml"
        for directory in ("work", "tmp"):
            (top / directory).mkdir()
        command = [sys.executable, "-m", "test", "--tempdir", top / "work", "--timeout", "600", "-u", "largefile"]
        tests = [f"test_{test}" for test in PYTHON.split()]
        failure = place.run(name, *command, "--junit-xml", report, *tests, seconds=HOUR, cwd=top, TMPDIR=top / "tmp")
        if not report.exists():
            raise Unavailable(f"Python's own tests do not run here: {failure}")
        results.append(_results(report))
    ours, theirs = results
    outcome = Outcome(len(ours))
    for test in ours.keys() | theirs.keys():
        if ours.get(test) != theirs.get(test):
            outcome.failed[test] = f"{ours.get(test)} instead of {theirs.get(test)}"
    return outcome


def _results(report: Path) -> dict[str, str]:
    cases = ElementTree.parse(report).getroot().iter("testcase")
    ends = ("skipped", "failure", "error")
    return {case.get("name", ""): next((end for end in ends if case.find(end) is not None), "passed") for case in cases}


def _script(name: str, text: str, *commands: str) -> Callable[[Place], Outcome]:
    def suite(place: Place) -> Outcome:
        needs(*commands)
        outcome = Outcome()
        where = {"PROJECT": PROJECT, "MOUNTED": place.mounted, "REFERENCE": place.reference}
        outcome.note(name, place.run(name, "bash", "-euxo", "pipefail", "-c", text, seconds=HOUR / 3, **where))
        return outcome

    suite.__doc__ = f"What people do with {name}, and whether everything is the same afterwards."
    return suite


SUITES: dict[str, Callable[[Place], Outcome]] = {
    "fsx": fsx,
    "fsstress": fsstress,
    "posix": system_calls,
    "stress-ng": stress_ng,
    "dbench": dbench,
    "fio": fio,
    "python": python,
    "git": _script("git", GIT, "git"),
    "rsync": _script("rsync", RSYNC, "rsync", "setfacl", "setfattr"),
}
