"""Tests that the table of findings in docs/reference/fsck-findings.md matches the program."""

import re
from pathlib import Path

from scoutfs.fsck import messages_files, messages_metadata
from scoutfs.fsck.kinds import Kind, Severity
from tests.fsck.damage import DAMAGE

TEXT = (Path(__file__).parents[2] / "docs/reference/fsck-findings.md").read_text()


def test_every_kind_is_documented_with_its_meaning():
    lines = TEXT.partition("## All findings")[2].splitlines()
    rows = [line.strip("| ").split(" | ") for line in lines if line.startswith("| `")]
    described = dict(rows)
    for kind in Kind:
        name = f"`{kind.code}`" + ("" if kind.severity is Severity.ERROR else " (note)")
        assert described.pop(name) == kind.meaning
    assert not described


def test_every_message_belongs_to_a_kind():
    codes = [*messages_metadata.MESSAGES, *messages_files.MESSAGES]
    assert sorted(codes) == sorted(kind.code for kind in Kind)


def test_damage_with_several_findings_is_documented():
    section = TEXT.partition("## Related findings")[2]
    for damage in DAMAGE.values():
        row = f"| {damage.name.replace('_', ' ')} | " + ", ".join(f"`{code}`" for code in sorted(damage.errors)) + " |"
        assert (row in section) == (len(damage.errors) > 1)


def test_codes_and_messages_have_a_uniform_style():
    codes = [kind.code for kind in Kind]
    assert len(set(codes)) == len(codes)
    assert all(re.fullmatch(r"[a-z]+(-[a-z]+)*", code) for code in codes)
    assert all(kind.template[0].islower() or kind.template[0] == "{" for kind in Kind)
    assert all(kind.meaning.endswith(".") for kind in Kind)
