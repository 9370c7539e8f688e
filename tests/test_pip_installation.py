"""An installation by pip alone, from the sdist and the package index, outside the checkout."""

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from scoutfs.host.mount_table import mounted_at
from tests.mounted.cluster import cluster_in
from tests.sdist import ROOT, build_sdist

pytestmark = [pytest.mark.slow, pytest.mark.mounted, pytest.mark.last]

SESSION = """
truncate -s 2G disk
mkfs.scoutfs -q -Q "0,$1" disk
mount.scoutfs -o quorum_slot_nr=0,wait=60 disk m
echo hello >m/file
grep -q leader m/.scoutfs/quorum/status
scoutfs archive init m "$PWD/archive" >&2
scoutfs archive release m/file >&2
scoutfs archive ls m/file | grep -q ^offline
scoutfs archive recall m/file >&2
cat m/file
umount.scoutfs m
fsck.scoutfs disk >&2
"""


@pytest.mark.timeout(1500)
def test_it_mounts_and_archives(tmp_path: Path) -> None:
    commands = tmp_path / "env/bin"
    subprocess.run([sys.executable, "-m", "venv", commands.parent], check=True, timeout=200)
    lock = (ROOT / "scripts/constraints.txt").as_uri()
    # -O0 and nice leave the processors to the tests that run at the same time.
    settings = {"CFLAGS": "-O0 -g0", "PIP_CONSTRAINT": lock, "PIP_BUILD_CONSTRAINT": lock}
    install = ["nice", "-n", "19", commands / "pip", "install", "--quiet", "--no-compile", build_sdist(tmp_path)]
    subprocess.run(install, env=os.environ | settings, cwd=tmp_path, check=True, timeout=1200)
    for name in ("m", "archive"):
        (tmp_path / name).mkdir()
    with contextmanager(cluster_in)(tmp_path) as cluster:
        address = cluster.slot_addresses(1)[0]
        script = f"unset PYTHONPATH; PATH={commands}:{os.defpath}; cd {tmp_path}\n{SESSION}"
        assert cluster.run("bash", "-euc", script, "bash", address, timeout=240).stdout == "hello\n"
        assert mounted_at(str(tmp_path / "m")) is None
