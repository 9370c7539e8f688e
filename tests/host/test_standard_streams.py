"""Programs that are started without standard streams, and output of paths that are not UTF-8."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

OPENS_A_FILE = """
import os, sys
from scoutfs.host.standard_streams import open_missing_streams
open_missing_streams()
with open(sys.argv[1], "w") as file:
    print("complaint", file=sys.stderr)
    try:
        print("output", flush=True)
        lost = 0
    except OSError as error:
        lost = error.errno
        os.dup2(2, 1)
    file.write(f"{file.fileno() > 2} {lost} {sys.stdin.read()!r}")
"""


@pytest.mark.parametrize(
    ("closed", "lost"), [("<&-", 0), (">&-", 9), ("2>&-", 0), (">&- 2>&-", 9), ("<&- 2>&-", 0), ("<&- >&- 2>&-", 9)]
)
def test_new_files_do_not_get_the_numbers_of_standard_streams(closed: str, lost: int, tmp_path: Path):
    command = [sys.executable, "-c", OPENS_A_FILE, str(tmp_path / "file")]
    done = subprocess.run(
        ["sh", "-c", f'exec "$@" {closed}', "sh", *command], stdin=subprocess.DEVNULL, capture_output=True, timeout=60
    )
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "file").read_text() == f"True {lost} ''"


def test_paths_that_are_not_utf_8_can_be_printed():
    """By default the interpreter refuses them in most UTF-8 locales."""
    program = "from scoutfs.host.standard_streams import open_missing_streams as o; o(); import sys; print(sys.argv[1])"
    done = subprocess.run(
        [sys.executable, "-c", program, b"/dev/\xff"],
        env={**os.environ, "PYTHONIOENCODING": "utf-8:strict"},
        capture_output=True,
        timeout=60,
    )
    assert (done.stdout, done.stderr) == (b"/dev/\xff\n", b"")


@pytest.mark.parametrize("encoding", ["utf-8", "ascii"])
def test_messages_name_files_as_other_tools_do(encoding: str) -> None:
    code = (
        "import sys; from scoutfs.host.standard_streams import open_missing_streams; "
        "open_missing_streams(); sys.stderr.write(sys.argv[1])"
    )
    environment = {**os.environ, "PYTHONIOENCODING": encoding}
    done = subprocess.run(
        [sys.executable, "-c", code, b"x\xff\xc3\xa9"], capture_output=True, env=environment, timeout=60, check=False
    )
    assert done.stderr == b"x\\377" + ("é".encode() if encoding == "utf-8" else rb"\xe9")
