"""Conditions for mounts of the type fuseblk."""

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.mount.host import fuseblk
from scoutfs.mount.options import parse_options


@pytest.mark.parametrize(
    ("release", "supported"),
    [
        ("6.17.9", False),
        ("5.19.0-arch", False),
        ("6.18.0-rc1", True),
        ("6.18-rc1", True),
        ("7.0", True),
        ("odd", False),
    ],
)
def test_kernel_versions_that_forward_sync(release: str, supported: bool):
    assert fuseblk.sends_syncfs(release) is supported


def test_the_reason_for_a_refusal(monkeypatch, tmp_path):
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    with pytest.raises(ScoutfsError, match="this needs root"):
        fuseblk.attach("/dev/x", str(tmp_path), parse_options(""), root_mode=0o40755, fsid=1)
