"""A command that takes a mount or a device does not mistake an image file for the mount on which it is stored."""

import json
import signal
from pathlib import Path
from unittest import mock

import pytest

from scoutfs import cli
from scoutfs.tools import member
from tests import kernel_images
from tests.tools.control_directories import LEADER, recreate

INNER_FSID = "8a9e71ae9a3e07db"


@pytest.fixture
def image(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Metadata image of one volume, stored in the directory at which the mount table shows another one."""
    outer = kernel_images.unpack("fresh-v2", "meta", tmp_path / "outer")
    control = recreate(LEADER, tmp_path / "mnt" / ".scoutfs")
    (control / "mount_options" / "metadev_path").write_text(f"{outer}\n")
    (tmp_path / "mountinfo").write_text(f"40 28 0:50 / {tmp_path}/mnt rw - fuseblk.scoutfs {outer} rw\n")
    monkeypatch.setattr("scoutfs.host.mount_table.PATH", tmp_path / "mountinfo")
    return kernel_images.unpack("multi3-M2_killed", "meta", tmp_path / "mnt" / "image")


@pytest.fixture
def send_order(monkeypatch: pytest.MonkeyPatch) -> mock.Mock:
    """Stand-in for the function that sends an order to a node."""
    sending = mock.Mock()
    monkeypatch.setattr(member, "send_order", sending)
    return sending


def make_paths_hang(monkeypatch: pytest.MonkeyPatch) -> None:
    """Block the process that examines a path, as a mount without a leader does."""
    for name in ("_resolve", "identify"):
        monkeypatch.setattr(f"scoutfs.tools.status.collector.{name}", lambda path: signal.pause())


@pytest.mark.long
@pytest.mark.parametrize("command", ["status", "member list"])
def test_the_image_itself_is_shown(image: Path, command: str, capsys: pytest.CaptureFixture[str]) -> None:
    cli.main([*command.split(), "--json", str(image)])
    assert json.loads(capsys.readouterr().out)["fsid"] == INNER_FSID


@pytest.mark.long
@pytest.mark.parametrize(("name", "orders"), [("", 1), ("directory", 1), ("image", 0), ("misspelled", 0)])
def test_only_a_directory_selects_the_mount(image: Path, send_order: mock.Mock, name: str, orders: int) -> None:
    (image.parent / "directory").mkdir()
    cli.main(["member", "take-over", "--keep-slots", str(image.parent / name)])
    assert send_order.call_count == orders


def test_no_order_is_sent_for_a_path_that_hangs(
    image: Path, send_order: mock.Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_paths_hang(monkeypatch)
    monkeypatch.setattr(member, "_READ_TIMEOUT", 2.0)
    assert cli.main(["member", "take-over", "--keep-slots", str(image)]) == 1
    send_order.assert_not_called()


def test_status_shows_the_mount_of_an_ordinary_file(image: Path, capsys: pytest.CaptureFixture[str]) -> None:
    image.write_text("not an image")
    cli.main(["status", "--json", str(image)])
    assert json.loads(capsys.readouterr().out)["mounts"]


def test_status_shows_the_mount_on_which_a_path_hangs(
    image: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    make_paths_hang(monkeypatch)
    cli.main(["status", "--json", "-t", "4", str(image.parent / "directory")])
    assert json.loads(capsys.readouterr().out)["mounts"]
