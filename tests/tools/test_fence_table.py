"""A fence hits the right host or fails, and `scoutfs-fenced --check` says so beforehand."""

import os
import re
from pathlib import Path

import pytest

from scoutfs.tools import fence_agents
from scoutfs.tools.fence_agents import FenceTable
from scoutfs.tools.fence_table import parse_table
from scoutfs.tools.fenced import load_config, main
from scoutfs.tools.offline import mkfs
from tests.tools.test_fence_agent import RID, SCRIPT, command

AGENT = """\
while IFS== read -r name value; do case $name in plug) plug=$value;; action) action=$value;; esac; done
case $plug/$action in
dead/*) echo 'Unable to connect' >&2; exit 1;;
slow/*) exec sleep 60;;
stuck/off) ;;
*/off) touch "${0%/*}/off.$plug";;
*) if [[ -e ${0%/*}/off.$plug ]]; then echo 'Status: OFF'; exit 2; fi; echo 'Status: ON';;
esac"""
"""As in the package fence-agents, the last value of an option counts."""
ROW = "10.0.0.3 fence_switch plug=3"


@pytest.fixture(autouse=True)
def _host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    command(tmp_path, "fence_switch", AGENT)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("SCOUTFS_RUN_DIR", str(tmp_path / "run"))
    monkeypatch.setenv("SCOUTFS_FENCED_CONFIG_FILE", "conf")
    Path("conf").write_text(f"SCOUTFS_FENCED_RUN={SCRIPT}\nSCOUTFS_FENCED_RUN_ARGS=table\n")


def fence(table: str, address: str = "10.0.0.3") -> tuple[bool, list[str]]:
    """Return whether the fence has succeeded, and the plugs that are off."""
    Path("table").write_bytes(os.fsencode(table))
    return FenceTable("table", os.environ).fence(RID, address), [file.suffix[1:] for file in Path().glob("off.*")]


@pytest.mark.parametrize(
    "table",
    [
        f"{ROW}  # until March: plug=4\n",
        f"{ROW}\t#plug=4, it's Anne's\n",
        f"\ufeff{ROW}\r\n",
        f"# hosts\r{ROW}\r",
        f"  # J\udcf6rg's rack\n\n\t{ROW}",
        f"{ROW} action=OFF plug=3",
        "10.0.0.3 fence_switch plug='3'",
        "::ffff:10.0.0.3 fence_switch plug=3",
        "10.0.9.3,10.0.0.3 fence_switch plug=3",
        f"10.0.0.2 fence_switch plug='2\nhost agent options\n{ROW}",
        f"{ROW} ip=a ipport=1\n10.0.0.4 fence_switch plug=3 ip=a ipport=2",
        f"{ROW}\n{ROW}\nfd00::3 fence_switch plug=3",
    ],
)
def test_a_table_is_read_as_it_was_meant(table: str) -> None:
    assert fence(table) == (True, ["3"])


@pytest.mark.parametrize("written", ["FD00::A", "[fd00::a]", "fd00:0:0:0:0:0:0:000a"])
def test_ipv6_in_any_spelling(written: str) -> None:
    assert fence(f"{written} fence_switch plug=3", "fd00::a") == (True, ["3"])


@pytest.mark.parametrize(
    ("written", "meant"),
    [*((each, each) for each in ("a#b", "#a", "it's", 'a"b"c', "a\\b", "a=b", "$a", "")), ('"a #b"', "a #b")],
)
def test_passwords(written: str, meant: str) -> None:
    [row] = parse_table(f"{ROW} password={written} lanplus=1 # comment")
    assert (row.fault, row.options) == ("", [("plug", "3"), ("password", meant), ("lanplus", "1")])


@pytest.mark.parametrize(
    ("table", "cause"),
    [
        (f"{ROW} action=status", "action=status"),
        (f"{ROW} Action=on", "action=on"),
        (f"{ROW} version=1", "with version"),
        (f"{ROW} missing-as-off=yes", "with missing_as_off"),
        (f"{ROW} plug=4", "plug is given twice"),
        (f"{ROW} port=4", "port is given twice"),
        (f"{ROW} ; was plug=4", "word 4"),
        (f"{ROW}#4", "has a #"),
        (f"{ROW} password=two words", "word 5"),
        (f"{ROW} password='open", "not closed"),
        (f"{ROW} password=\u201csecret\u201d", "typographic"),
        (f"{ROW}\u00a0lanplus=1", "U+00A0"),
        (f"{ROW}\n  lanplus=1", "continue in line 2"),
        (f"{ROW}\n10.0.0.3 fence_switch plug=4", "line 2 gives the same host another plug"),
        (f"{ROW}\n10.0.0.4 fence_switch plug=3", "line 2 switches off the same machine"),
        (f"{ROW},4\n10.0.0.4 fence_switch plug=4", "line 2 switches off the same machine"),
        (f"{ROW}\n10.0.0.4 fence_switch plug=03", "line 2 switches off the same machine"),
        (f"{ROW} ip=a\n10.0.0.4 fence_switch ipaddr=A port=3 lanplus=1", "line 2 switches off the same machine"),
        (f"{ROW} ip=a\n10.0.0.4 fence_switch ip=a ipport=23 plug=3", "line 2 switches off the same machine"),
        (f"{ROW} ip=a\n10.0.0.4 fence_other ip=a plug=3", "line 2 switches off the same machine"),
        ("10.0.0.3 fence_switch plug= # 3", "plug is empty"),
        (f"{ROW},", "plug is empty"),
        (f"{ROW} ip=' '", "ip is empty"),
        ("10.0.0.3 plug=3", "not followed by an agent"),
        ("10.0.0.3 fence_scsi key=3", "needs devices="),
        ("host3 fence_switch plug=3", "IP address"),
        (ROW.encode("utf-16").decode(errors="surrogateescape"), "UTF-8"),
        ("10.0.0.3 fence_missing plug=3", "cannot run fence_missing"),
        ("10.0.0.3 fence_switch plug=dead", "Unable to connect"),
    ],
)
def test_a_doubtful_line_fails_the_fence_and_the_check(
    table: str, cause: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert fence(table) == (False, [])
    of_fence = capsys.readouterr().err
    assert main(["--check"]) == 1
    for errors in (of_fence, capsys.readouterr().err):
        assert any("table:1: " in line and cause in line for line in errors.splitlines())


WARNS = """grep -vE '^(action|plug)=' <<<"$given" | sed 's/^/Parse error: Ignoring unknown option /' >&2"""
LISTS = """[[ $given != action=metadata* ]] || echo '<parameter name="plug" unique="0">'"""


@pytest.mark.parametrize("telling", [WARNS, LISTS])
@pytest.mark.parametrize("option", ["plugg=3", "Plug=3", "plug=3 pasword=secret"])
def test_an_ignored_option_switches_nothing_off(
    telling: str, option: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command(tmp_path, "fence_own", f'given=$(cat)\n{telling}\nfence_switch <<<"plug=default\n$given"')
    assert fence(f"10.0.0.3 fence_own {option}") == (False, [])
    assert main(["--check"]) == 1
    assert "secret" not in capsys.readouterr().err
    assert fence("10.0.0.3 fence_own plug=3") == (True, ["3"])


@pytest.mark.parametrize("otherwise", ["exit 1", "exit 0", "exec sleep 60"])
@pytest.mark.parametrize("option", ["", "plugg=4"])
def test_an_agent_that_knows_only_off(
    otherwise: str, option: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fence_agents, "QUESTION_TIME", 0.1)
    body = f'given=$(cat)\n[[ $given == action=off* ]] || {otherwise}\n{WARNS}\nfence_switch <<<"$given"'
    command(tmp_path, "fence_own", body)
    assert fence(f"10.0.0.3 fence_own plug=3 {option}") == (not option, ["3"])


@pytest.mark.parametrize(
    ("polling", "table", "status"),
    [
        (5, f"{ROW} delay=11", 1),
        (2, f"{ROW} delay=11", 0),
        (2, f"{ROW} power_wait=20", 1),
        (2, f"{ROW} delay=6.5 power-wait=6", 1),
        (2, f"{ROW},4 power_wait=6", 1),
        (2, f"{ROW} delay=6\n{ROW} delay=6", 1),
        (2, f"{ROW} delay=6\n10.0.0.4 fence_switch plug=4 delay=6", 0),
    ],
)
def test_waits_are_added_up(polling: int, table: str, status: int) -> None:
    Path("table").write_text(table)
    Path("conf").write_text(f"{Path('conf').read_text()}SCOUTFS_FENCED_DELAY={polling}")
    assert main(["--check"]) == status


def test_relative_paths_begin_at_the_configuration(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("table").write_text(ROW)
    Path("elsewhere").mkdir()
    Path("elsewhere/table").write_text("10.0.0.3 fence_switch plug=dead")
    monkeypatch.chdir("elsewhere")
    monkeypatch.setenv("SCOUTFS_FENCED_CONFIG_FILE", "../conf")
    assert main(["--check"]) == 0
    assert main(["--test", RID, "10.0.0.3"]) == 0
    assert (tmp_path / "off.3").exists()


def test_success_needs_a_host_that_is_off() -> None:
    assert fence("10.0.0.3 fence_switch plug=stuck") == (False, [])


def test_an_agent_that_hangs_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fence_agents, "FENCE_TIME", 0.1)
    assert fence("10.0.0.3 fence_switch plug=slow") == (False, [])
    assert main(["--check"]) == 1


def test_the_check_switches_nothing_off_and_accepts_a_host_that_is_off() -> None:
    Path("off.4").touch()
    Path("table").write_text(f"{ROW} action=off\n10.0.0.4 fence_switch plug=4\n")
    assert main(["--check"]) == 0
    assert list(Path().glob("off.*")) == [Path("off.4")]


def test_this_host_cannot_be_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fence_agents, "is_local", lambda address: address == "10.0.0.3")
    assert fence(ROW) == (True, ["3"])
    assert main(["--check"]) == 1


@pytest.mark.parametrize("table", [None, "# nothing yet\n", f"{ROW} delay=15"])
def test_a_table_that_cannot_fence_fails_the_check(table: str | None) -> None:
    if table:
        Path("table").write_text(table)
    assert main(["--check"]) == 1


@pytest.mark.parametrize("is_mounted", [False, True])
def test_each_member_needs_a_line(is_mounted: bool, capsys: pytest.CaptureFixture[str]) -> None:
    with open("disk", "w") as disk:
        disk.truncate(16 << 30)
    assert mkfs.main(["-Q", "0,192.0.2.201,6000", "-Q", "1,192.0.2.202,6000", "disk"]) == 0
    if is_mounted:
        Path("run/f.1.r.2/mount_options").mkdir(parents=True)
        Path("run/f.1.r.2/mount_options/metadev_path").write_text("disk\n")
    arguments = ["--check"] if is_mounted else ["--check", "disk"]
    Path("table").write_text("192.0.2.201 fence_switch plug=1\n")
    assert main(arguments) == 1
    assert re.search(r"table has no line for 192.0.2.202, a member of \S*disk", capsys.readouterr().err)
    Path("table").write_text("192.0.2.201 fence_switch plug=1\n192.0.2.202 fence_switch plug=2\n")
    assert main(arguments) == 0


def test_settings_from_windows() -> None:
    Path("conf").write_bytes(f"\ufeffSCOUTFS_FENCED_RUN={SCRIPT}\r\n\r\nSCOUTFS_FENCED_RUN_ARGS=table # a\r\n".encode())
    config = load_config("conf")
    assert (config.command, config.arguments, config.faults) == (str(SCRIPT), "table", ())


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("SCOUTFS_FENCED_DELAY = 1", "conf:3: bash cannot run"),
        ("SCOUTFS_FENCED_DELAY=20", "waits only 15 seconds"),
        ("SCOUTFS_FENCED_RUN_ARGS=", "must be the path of the table"),
        ("printf '#!/bin/sh\\r\\n' >own; chmod +x own; SCOUTFS_FENCED_RUN=./own", "line ends of Windows"),
        ("echo '#!/no/shell' >own; chmod +x own; SCOUTFS_FENCED_RUN=./own", "needs /no/shell"),
    ],
)
def test_settings_that_fail_the_check(line: str, cause: str, capsys: pytest.CaptureFixture[str]) -> None:
    Path("table").write_text(ROW)
    Path("conf").write_text(Path("conf").read_text() + line)
    assert main(["--check"]) == 1
    assert cause in capsys.readouterr().err
