"""Command line dispatcher: output and exit status, for any behaviour of the commands."""

import os
import subprocess
import sys
import types

import pytest

from scoutfs import cli
from scoutfs.errors import ScoutfsError
from scoutfs.format.block import BlockError


def test_a_missing_command_prints_the_help_and_fails(capsys):
    assert cli.main([]) == 1
    out, err = capsys.readouterr()
    assert out == ""
    assert err == run_main(capsys, "--help")[1]


@pytest.mark.parametrize(
    ("word", "meant"),
    [
        ("mkfz", "`scoutfs mkfs`"),
        ("LS", "`scoutfs ls`"),
        ("resize", "`scoutfs resize-devices`"),
        ("counter", "`scoutfs counters`"),
        ("mount", "`mount -t scoutfs`"),
        ("list", "`scoutfs ls`"),
        ("verison", "`scoutfs version`"),
        ("wach", "`scoutfs quorum watch`"),
    ],
)
def test_an_unknown_command_names_similar_ones(capsys, word, meant):
    assert cli.main([word, "/dev/sda"]) == 1
    text = f"scoutfs: there is no command '{word}', did you mean {meant}?\n"
    assert capsys.readouterr() == ("", f"{text}Try `scoutfs help --all' for a list of all commands.\n")


def test_an_unknown_command_without_similar_ones(capsys):
    assert cli.main(["blorb"]) == 1
    assert capsys.readouterr().err.startswith("scoutfs: there is no command 'blorb'\nTry ")


@pytest.mark.parametrize("option", ["help", "-h", "--help"])
def test_the_full_help_shows_examples_and_succeeds(capsys, option):
    assert cli.main([option, "--all"]) == 0
    out, err = capsys.readouterr()
    assert "examples:\n  scoutfs mkfs -Q 0," in out
    assert err == ""


@pytest.mark.parametrize("option", ["help", "-h", "--help"])
def test_the_help_fits_one_screen_and_names_only_existing_commands(capsys, option):
    status, out, errors = run_main(capsys, option)
    assert (status, errors) == (0, "")
    lines = out.splitlines()
    assert len(lines) <= 23, "the prompt needs the 24th line"
    assert max(map(len, lines)) <= 80
    names = {name for row in out.split("\n\n")[1].splitlines() for name in row[9:25].replace(",", "").split()}
    assert {"mkfs", "status", "member", "fsck", "cp"} < names < cli.COMMANDS.keys()
    assert "scoutfs help --all" in out


@pytest.mark.parametrize("option", ["version", "-V", "--version"])
def test_version(capsys, option):
    assert cli.main([option]) == 0
    assert capsys.readouterr().out.startswith("scoutfs 0.")


def test_help_imports_no_declarations():
    code = "import sys, scoutfs.cli; scoutfs.cli.main(['--help']); sys.exit('construct' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], stdout=subprocess.DEVNULL, timeout=60).returncode == 0


@pytest.fixture
def command(monkeypatch):
    """Replace the module of `cluster` by a module whose `main` is the given function."""

    def replace(run):
        module = types.ModuleType("scoutfs.tools.cluster")
        module.main = run
        monkeypatch.setitem(sys.modules, "scoutfs.tools.cluster", module)

    return replace


def test_status_and_arguments_of_a_command(command):
    seen = []
    command(lambda args: seen.append(args) or 7)
    assert cli.main(["cluster", "up", "/x"]) == 7
    assert seen == [["up", "/x"]]


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (ScoutfsError("/dev/x: is gone"), "scoutfs: cluster: /dev/x: is gone\n"),
        (BlockError("block 17", "crc", 1, 2), "scoutfs: cluster: block 17: crc is 0x1, expected 0x2\n"),
    ],
)
def test_an_error_is_one_line(command, capsys, error, text):
    def run(args):
        raise error

    command(run)
    assert cli.main(["cluster"]) == 1
    assert capsys.readouterr().err == text


def test_an_interrupt_is_quiet(command, capsys):
    def run(args):
        raise KeyboardInterrupt

    command(run)
    assert cli.main(["cluster"]) == 130
    assert capsys.readouterr().err == ""


def test_a_closed_pipe_is_not_an_error():
    code = (
        "import sys, types; from scoutfs import cli; m = types.ModuleType('m');"
        "m.main = lambda argv: print('x' * 1000000) or 0;"
        "sys.modules['scoutfs.tools.print'] = m; sys.exit(cli.main(['print']))"
    )
    read, write = os.pipe()
    process = subprocess.Popen([sys.executable, "-c", code], stdout=write, stderr=subprocess.PIPE)
    os.close(write)
    os.close(read)
    _, err = process.communicate(timeout=60)
    assert (process.returncode, err) == (1, b"")


PRINTS = (
    "import sys, types; from scoutfs import cli; m = types.ModuleType('m');"
    "m.main = lambda argv: print('x') or 0; sys.modules['scoutfs.tools.print'] = m; sys.exit(cli.main(sys.argv[1:]))"
)


@pytest.mark.long
@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["print"], "scoutfs: print: standard output: No space left on device\n"),
        (["--help"], "scoutfs: standard output: No space left on device\n"),
        (["--version"], "scoutfs: standard output: No space left on device\n"),
        (["df", "--help"], ""),
    ],
)
@pytest.mark.parametrize("buffered", [True, False])
def test_a_full_output_device_is_reported_in_one_line(words, text, buffered):
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with open("/dev/full", "w") as full:
        done = subprocess.run(
            [sys.executable, *([] if buffered else ["-u"]), "-c", PRINTS, *words],
            stdout=full,
            stderr=subprocess.PIPE,
            text=True,
            timeout=60,
            env=environment,
        )
    if text:
        assert (done.returncode, done.stderr) == (1, text)
    assert "Traceback" not in done.stderr


def test_closed_standard_output():
    command = [sys.executable, "-c", PRINTS, "print"]
    done = subprocess.run(["sh", "-c", 'exec "$@" >&-', "sh", *command], stderr=subprocess.PIPE, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (1, "scoutfs: standard output is closed\n")


def run_main(capsys, *words: str) -> tuple[int, str, str]:
    """Run a command line in this process; return status, output and errors."""
    try:
        status = cli.main(list(words))
    except SystemExit as end:
        status = end.code
    return (status, *capsys.readouterr())


@pytest.mark.parametrize("name", cli.COMMANDS)
def test_help_of_each_command_has_examples(capsys, name):
    status, out, errors = run_main(capsys, name, "--help")
    assert (status, errors) == (0, "")
    assert "\nexample" in out


@pytest.mark.parametrize("words", [["ls"], ["mkfs"], ["fsck"], ["quorum", "watch"], ["cluster", "up"]])
def test_help_with_a_command_describes_it(capsys, words):
    status, out, errors = run_main(capsys, "help", *words)
    assert (status, out, errors) == run_main(capsys, *words, "--help")
    assert (status, errors) == (0, "")
    assert words[-1] in out.partition("\n")[0]


def test_help_with_an_unknown_command_or_with_itself(capsys):
    assert run_main(capsys, "help", "mkfz") == run_main(capsys, "mkfz")
    assert run_main(capsys, "help", "help") == run_main(capsys, "help", "--help") == run_main(capsys, "help")


def test_the_full_help_lists_each_command_once_in_a_short_group(capsys):
    groups = [part.splitlines() for part in run_main(capsys, "help", "--all")[1].split("\n\n")[1:-2]]
    assert sorted(line.split()[0] for group in groups for line in group[1:]) == sorted(cli.COMMANDS)
    assert all(group[0].endswith(":") and len(group) <= 12 for group in groups)


@pytest.mark.parametrize("name", sorted(set(cli.COMMANDS) - {"fsck"}))
def test_invalid_command_lines_have_the_same_status_and_a_hint(capsys, name):
    status, out, errors = run_main(capsys, name, "--no-such-option")
    assert (status, out) == (64, "")
    assert " --help'" in errors


def test_the_help_is_the_same_on_a_terminal_with_colors(capsys, monkeypatch):
    texts = []
    for colors in "01":
        monkeypatch.setenv("PYTHON_COLORS", colors)
        with pytest.raises(SystemExit):
            cli.main(["locks", "--help"])
        texts.append(capsys.readouterr().out)
    assert texts[0] == texts[1]
    assert "[[-p] DIR]" in texts[0]
