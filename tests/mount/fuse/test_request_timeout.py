"""The request timeout in the reply to INIT.  Offsets and flags are those of Linux's struct fuse_init_out."""

import struct
from pathlib import Path

import pytest

from scoutfs.mount.fuse import init_flags

ALL = 2**64 - 1


@pytest.fixture
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(init_flags, "SETTINGS", str(tmp_path))
    for name in ("default", "max"):
        (tmp_path / f"{name}_request_timeout").write_text("0\n")
    return tmp_path


def asked(offered: int) -> set[int | None]:
    """Return the timeouts that Linux takes from the replies on both kinds of connection; None for its default."""
    timeouts: set[int | None] = set()
    for reply in (
        init_flags.init_reply(7, 1 << 17, offered, acl=True, keeps_pages=True),
        init_flags.plain_init_reply(offered, 4096),
    ):
        low, high, seconds = struct.unpack("=12xI16xI4xH22x", reply)
        timeouts.add(seconds if low >> 30 & 1 and high >> 10 & 1 else None)
    return timeouts


def test_the_longest_timeout_replaces_the_default_of_the_host(settings: Path) -> None:
    (settings / "default_request_timeout").write_text("15\n")
    assert asked(ALL) == {65535}
    assert asked(ALL & ~(1 << 42)) == {None}
    assert "fs.fuse.default_request_timeout is set" in init_flags.timeout_warning()
    assert "65535 s" in init_flags.timeout_warning()


def test_a_host_without_a_timeout_gets_none(settings: Path) -> None:
    assert (asked(ALL), init_flags.timeout_warning()) == ({None}, "")
    for path in settings.iterdir():
        path.unlink()
    assert (asked(ALL), init_flags.timeout_warning()) == ({None}, "")


def test_a_maximum_is_named(settings: Path) -> None:
    (settings / "default_request_timeout").write_text("15\n")
    (settings / "max_request_timeout").write_text("600\n")
    assert "fs.fuse.max_request_timeout is set" in init_flags.timeout_warning()
    assert "600 s" in init_flags.timeout_warning()
