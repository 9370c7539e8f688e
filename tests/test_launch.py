"""Commands that are interrupted during their imports."""

import importlib
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from scoutfs import cli

_LAUNCHER = "import sys; sys.path.insert(0, sys.argv[1]); from scoutfs.launch import start; sys.exit(start('slow'))"
_KILL = "import os, signal\nos.kill(os.getpid(), signal.SIGINT)\n"


def run(directory: Path, module: str, launcher: str = _LAUNCHER) -> subprocess.CompletedProcess[str]:
    (directory / "slow.py").write_text(module)
    command = [sys.executable, "-c", launcher, str(directory)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def test_an_interrupt_during_the_imports_ends_a_command_without_a_traceback(tmp_path: Path) -> None:
    done = run(tmp_path, _KILL)
    assert (done.returncode, done.stderr) == (-signal.SIGINT, "")


def test_a_running_command_handles_interrupts_itself(tmp_path: Path) -> None:
    text = "def main():\n  try:\n    os.kill(os.getpid(), signal.SIGINT)\n  except KeyboardInterrupt:\n    return 7\n"
    assert run(tmp_path, f"import os, signal\n{text}").returncode == 7


def test_ignored_interrupts_stay_ignored(tmp_path: Path) -> None:
    """For example, a shell ignores interrupts for commands in the background."""
    ignoring = f"import signal; signal.signal(signal.SIGINT, signal.SIG_IGN); {_LAUNCHER}"
    done = run(tmp_path, f"{_KILL}def main():\n  os.kill(os.getpid(), signal.SIGINT)\n  return 7\n", ignoring)
    assert (done.returncode, done.stderr) == (7, "")


def test_other_errors_are_printed(tmp_path: Path) -> None:
    done = run(tmp_path, "raise RuntimeError('that')")
    assert done.returncode == 1
    assert done.stderr.endswith("RuntimeError: that\n")


@pytest.mark.parametrize("module", ["scoutfs.launch", "scoutfs.mount.launch"])
def test_launchers_import_almost_nothing(module: str) -> None:
    code = f"import sys, importlib; n = len(sys.modules); import {module}; print(len(sys.modules) - n)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert int(done.stdout) <= 5


def test_all_commands_use_a_launcher() -> None:
    scripts = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]["scripts"]
    for entry in scripts.values():
        module, function = entry.split(":")
        assert module.endswith(".launch")
        assert callable(getattr(importlib.import_module(module), function))


@pytest.mark.long
def test_df_imports_no_event_loop(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    image = tmp_path / "image"
    with image.open("wb") as file:
        file.truncate(1 << 30)
    assert cli.main(["mkfs", "-q", "-Q", "0,127.0.0.1,6000", str(image)]) == 0
    assert cli.main(["df", str(image)]) == 0
    script = "import sys; from scoutfs import launch; launch.scoutfs(); print(*sys.modules, file=sys.stderr)"
    done = subprocess.run([sys.executable, "-c", script, "df", image], capture_output=True, text=True, timeout=60)
    assert done.stdout == capsys.readouterr().out
    assert {"construct", "trio", "asyncio", "ssl", "rich"}.intersection(done.stderr.split()) == {"construct"}
