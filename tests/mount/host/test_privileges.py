"""Requests for protection, against replacements of the kernel: few test hosts have CAP_SYS_RESOURCE."""

import resource
from pathlib import Path
from unittest.mock import Mock

import pytest

from scoutfs.host import linux
from scoutfs.mount.host import privileges


@pytest.mark.parametrize(
    ("score", "limits", "new_score", "new_limits"),
    [
        ("0", (1024, 524288), "-900", (65536, 524288)),
        ("500", (1024, 4096), "-900", (4096, 4096)),
        ("-1000", (2**20, 2**20), "-1000", (2**20, 2**20)),
    ],
)
def test_protection_is_only_ever_increased(tmp_path: Path, monkeypatch, score, limits, new_score, new_limits):
    path, prctl, setrlimit = tmp_path / "score", Mock(side_effect=PermissionError), Mock()
    path.write_text(score)
    monkeypatch.setattr(privileges, "OOM_SCORE_PATH", path)
    monkeypatch.setattr(linux, "prctl", prctl)
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    privileges.protect_from_resource_shortage()
    assert path.read_text() == new_score
    prctl.assert_called_once_with(57, 1)  # PR_SET_IO_FLUSHER in linux/prctl.h
    setrlimit.assert_called_once_with(resource.RLIMIT_NOFILE, new_limits)
