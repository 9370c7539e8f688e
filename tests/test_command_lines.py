"""Command lines that must work: those that messages advise, and `-m META DATA` for every command with devices."""

import argparse
import ast
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NoReturn

import pytest

from scoutfs import cli
from scoutfs.mount.commands.mount import parse_command_line
from scoutfs.mount.options import parse_options
from scoutfs.tools.arguments import expand_devices

ROOT = Path(__file__).parents[1]
SLOT = "0,127.0.0.1,6000"

COMMAND = r"(?:scoutfs [a-z]|(?:fsck|mkfs)\.scoutfs(?![(.]))"
ADVICE = re.compile(rf"['`]({COMMAND}[^'`]*)['`]|\b(?:run:?|use|see|with|one:) ({COMMAND}[^,;:\n]*)")
VALUES = {
    "confirm-dead {}": "confirm-dead RID",
    "discard-log {}": "discard-log RID",
    "-m {} {}": "-m META RID",
    "-m DEVICE {}": "-m META RID",
    "archive {} --remove": "archive pin --remove",
    "--at catalog": "--at catalog:1 PATH",
    "[-m META]": "-m META",
    "NR,ADDRESS,PORT": SLOT,
    "DEVICES": "META DATA",
    "RID": "0123456789abcdef",
    "COMMAND": "ls",
    "INO": "1",
    "{}": "1",
}
"""Sample values for the placeholders of a message; {} is a value that the message fills in."""


class Parsed(BaseException):
    """Signal that stops a command after it has accepted its arguments."""


def _messages(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Expr(value=ast.Constant()):
            pass  # a docstring
        case ast.Constant(value=str(text)):
            yield text
        case ast.JoinedStr(values=parts):
            yield "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in parts)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from _messages(child)


def _advised_commands() -> set[str]:
    sources = (path.read_text() for top in ("scoutfs", "mount") for path in (ROOT / top).rglob("*.py"))
    texts = (text for source in sources if re.search(COMMAND, source) for text in _messages(ast.parse(source)))
    return {" ".join((quoted or bare).split()) for text in texts for quoted, bare in ADVICE.findall(text)}


@pytest.fixture
def accepts(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Callable[[str], bool]:
    """Return a function that tells whether the real parser accepts a command line, without running the command."""

    def stop_after(parse: Callable[..., object]) -> Callable[..., NoReturn]:
        def stopping(*arguments: Any) -> NoReturn:
            parse(*arguments)
            raise Parsed

        return stopping

    def accepts(line: str) -> bool:
        try:
            status = cli.main(re.sub(r"^(\w+)\.scoutfs", r"scoutfs \1", line).split()[1:])
        except Parsed:
            return True
        except SystemExit as end:
            return not end.code
        return line.startswith("scoutfs help ") and status == 0  # it needs no parser

    monkeypatch.chdir(tmp_path)
    for name in ("parse_args", "parse_intermixed_args"):
        monkeypatch.setattr(argparse.ArgumentParser, name, stop_after(getattr(argparse.ArgumentParser, name)))
    return accepts


@pytest.mark.long
def test_messages_suggest_complete_commands(accepts: Callable[[str], bool]) -> None:
    assert not accepts("scoutfs change-kernel-hosts no")
    assert not accepts("fsck.scoutfs --offline")
    lines = sorted(_advised_commands())
    assert len(lines) > 40
    for placeholder, value in VALUES.items():
        lines = [line.replace(placeholder, value) for line in lines]
    assert [line for line in lines if not accepts(line)] == []


DESTRUCTIVE = re.compile(
    r"umount\S* -f|scoutfs confirm-dead [^\n]|scoutfs member (take-over|discard-log)|--clear |-y --offline"
)
CONDITION = re.compile(r"only if|[Ii]f no host")


def _statements(tree: ast.AST) -> Iterator[str]:
    """Yield the text of the messages in each function, and in each statement outside of functions."""
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.ClassDef):
            yield from _statements(node)
        else:
            yield "\n".join(_messages(node))


@pytest.mark.long
def test_destructive_advice_begins_with_its_condition() -> None:
    """A message that names such a command first says when it is safe.  Examples in a help text are no advice."""
    sources = (path for top in ("scoutfs", "mount") for path in (ROOT / top).rglob("*.py"))
    advised = [
        (path.name, text[: found.end()])
        for path in sources
        if path.name != "protocols.py"  # it only spells the commands, for messages that have their own conditions
        for text in _statements(ast.parse(path.read_text()))
        for found in DESTRUCTIVE.finditer(text.partition("examples:")[0])
    ]
    assert len(advised) > 5
    assert [(name, text[-100:]) for name, text in advised if not CONDITION.search(text[-250:])] == []


def test_all_commands_take_two_devices_in_the_same_way(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("meta.img", "data.img"):
        with Path(name).open("wb") as image:
            image.truncate(1 << 30)
    for line in (
        f"mkfs -A -V 1 -Q {SLOT} {{}}",
        "change-format-version --offline {}",
        f"change-quorum-config --offline -Q {SLOT} {{}}",
        "change-fencing daemon {}",
        "change-kernel-hosts no {}",
        "change-intent-log on {}",
        "fsck -n {}",
        "trim -m 1M {} -n",
        "print {}",
        "quorum {}",
        "quorum watch --once {}",
        "confirm-dead {}",
        "df {}",
        "ls {} /",
        "walk-inodes {} meta_seq 0 -1",
        "search-xattrs {} scoutfs.srch.a",
        "read-xattr-totals {}",
        "read-xattr-index {}",
        "ino-path {} 1",
    ):
        assert cli.main(line.format("-m meta.img data.img").split()) == 0, line


@pytest.mark.parametrize(
    "command", ["status", "member list", "member remove 1", "undo FILE", "check-fencing", "prepare-empty-data-device"]
)
def test_commands_that_need_more_than_a_volume_accept_its_devices(command: str, accepts: Callable[[str], bool]) -> None:
    assert accepts(f"scoutfs {command} -m ./meta ./data")


@pytest.mark.parametrize("command", ["status", "quorum", "confirm-dead", "change-kernel-hosts no", "member list"])
def test_the_data_device_is_optional_where_it_is_not_used(command: str, accepts: Callable[[str], bool]) -> None:
    assert accepts(f"scoutfs {command} -m ./meta")


def test_an_operand_is_not_mistaken_for_the_data_device() -> None:
    assert expand_devices(["-m", "./meta", "watch"], "META") == ["./meta", "watch"]


def test_mount_takes_two_devices_in_the_same_way() -> None:
    line = parse_command_line(["-m", "/dev/a,b", "/dev/data", "/mnt"])
    assert (parse_options(line.options).metadev_path, line.source) == ("/dev/a,b", "/dev/data")


@pytest.mark.parametrize("line", ["-m 8G ./image", "-m ./meta 10.0.0.2", "-m ./meta -p ./data", "-- -m ./a ./b"])
def test_other_uses_of_the_option_keep_their_meaning(
    line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("8G").touch()
    assert expand_devices(line.split(), ambiguous=True) == line.split()
