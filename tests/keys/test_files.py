"""Key files, the command that makes them, and key IDs in marks (spec 07 §7.1, §7.2)."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scoutfs import cli
from scoutfs.format.mark import Mark, MemberFeature
from scoutfs.keys.files import read_key_file, write_key_file
from scoutfs.keys.ring import KeyRefused, KeyRing, SharedKey
from scoutfs.mount.options import OptionError, option_string, parse_options
from tests.keys.rings import NEW, OLD, OTHER


@pytest.fixture
def file(tmp_path: Path) -> Path:
    write_key_file(str(tmp_path / "key"), KeyRing((OLD,)), replace=False)
    return tmp_path / "key"


def test_the_command_makes_and_changes_a_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    path = tmp_path / "key"

    def run(action: str) -> list[str]:
        assert cli.main(["key", action, str(path)]) == 0
        assert (path.stat().st_mode & 0o777, os.listdir(tmp_path)) == (0o600, ["key"])
        return capsys.readouterr().out.split()

    def refused(action: str) -> str:
        before = path.read_bytes()
        assert cli.main(["key", action, str(path)]) == 1
        assert (path.read_bytes(), os.listdir(tmp_path)) == (before, ["key"])
        return capsys.readouterr().err

    (old,) = run("new")
    assert "exists" in refused("new")
    assert "has only one key" in refused("drop-old")
    new, kept = run("add")
    assert kept == old != new
    assert "already has a new key" in refused("add")
    assert run("drop-old") == run("list") == [new]


@pytest.mark.long
def test_only_new_keys_import_cryptography(file: Path):
    """The import would delay every mount and every command."""
    program = (
        "import sys, scoutfs.cli, scoutfs.mount.session.preflight, scoutfs.server.lifecycle;"
        "scoutfs.cli.main(sys.argv[1:]); print('cryptography' in sys.modules)"
    )
    for action, is_imported in (("list", False), ("add", True)):
        output = subprocess.check_output([sys.executable, "-c", program, "key", action, file], text=True, timeout=120)
        assert output.split()[-1] == str(is_imported)


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620, 0o602])
def test_a_file_that_others_can_use_is_refused(file: Path, mode: int):
    file.chmod(mode)
    with pytest.raises(KeyRefused, match=f"mode {mode:04o}.*chmod 600 {file}"):
        read_key_file(str(file))


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_a_file_of_another_user_is_refused(file: Path):
    os.chown(file, 65534, -1)
    with pytest.raises(KeyRefused, match="belongs to user 65534"):
        read_key_file(str(file))


def test_a_fifo_is_refused_without_waiting(tmp_path: Path):
    os.mkfifo(tmp_path / "fifo", 0o600)
    with pytest.raises(KeyRefused, match="not a regular file"):
        read_key_file(str(tmp_path / "fifo"))


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "not a key file"),
        (NEW.text + OLD.text[:-40], "incomplete"),
        (NEW.text + OLD.text + OTHER.text, "it has 3 keys"),
        (SharedKey(OLD.private, NEW.certificate).text, "damaged"),
    ],
    ids=["empty", "truncated", "three", "mixed"],
)
def test_damaged_files_are_refused(text: str, reason: str):
    with pytest.raises(KeyRefused, match=reason):
        KeyRing.parse(text)


@given(st.integers(0, len(OLD.text)), st.integers(0, 80), st.text(max_size=4))
def test_a_changed_file_has_the_same_key_or_another_id(at: int, length: int, inserted: str):
    with contextlib.suppress(KeyRefused):
        (key,) = KeyRing.parse(OLD.text[:at] + inserted + OLD.text[at + length :]).keys
        assert (key == OLD) == (key.id == OLD.id)


def test_key_ids_are_appended_to_the_mark_only_if_present():
    plain = b"usermark" + (7).to_bytes(8, "little") + b"\1" + bytes(127)
    assert Mark(7, MemberFeature.HAND_OVER).build() == plain
    assert Mark.parse(plain + b"\xff" * 100) == Mark(7, MemberFeature.HAND_OVER)
    keyed = plain[:16] + b"\x05" + plain[17:] + b"\x02\x01" + bytes(14)
    mark = Mark(7, MemberFeature.HAND_OVER, key_ids=(0x102,))
    assert (mark.build(), Mark.parse(keyed)) == (keyed, mark)


def test_the_option_is_shown_and_never_ignored():
    assert 'key_file="/a,b"' in option_string(parse_options('key_file="/a,b"'))
    for item in ("key_file", "key_file="):
        with pytest.raises(OptionError, match="key_file= needs the path"):
            parse_options(item, sloppy=True)
