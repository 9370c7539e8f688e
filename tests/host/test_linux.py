"""System calls that some Pythons lack."""

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from scoutfs.host import linux

ROOT = Path(__file__).parents[2]

OPTIONAL = re.compile(
    r"\b(os\.(RWF_|MFD_|P_PIDFD|pidfd_|memfd_create|copy_file_range)|signal\.pidfd_|fcntl\.F_\w*SEAL|mmap\.MADV_FREE"
    r"|select\.EPOLLEXCLUSIVE|socket\.(TCP_NOTSENT_LOWAT|SO_INCOMING_CPU|IPV6_(DONTFRAG|\w*PATHMTU)|IPPROTO_MPTCP))"
)
"""Names that a Python lacks if it is built against an old C library, as on conda-forge."""


def test_no_module_needs_names_that_some_pythons_lack() -> None:
    paths = [path for folder in ("scoutfs", "mount", "format") for path in (ROOT / folder).rglob("*.py*")]
    sources = [path for path in paths if path.suffix in (".py", ".pyx")]
    assert [(path.name, found[0]) for path in sources if (found := OPTIONAL.search(path.read_text()))] == []


def test_a_process_is_signalled_through_its_descriptor() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        pidfd = linux.pidfd_open(process.pid)
        linux.pidfd_send_signal(pidfd, signal.SIGTERM)
        assert process.wait(30) == -signal.SIGTERM
    with pytest.raises(ProcessLookupError):
        linux.pidfd_send_signal(pidfd, signal.SIGTERM)
    assert not os.get_inheritable(pidfd)
    os.close(pidfd)


def test_a_durable_write_without_the_flag_is_followed_by_a_flush(monkeypatch: pytest.MonkeyPatch) -> None:
    flushed = []
    monkeypatch.delattr(os, "RWF_DSYNC", raising=False)
    monkeypatch.setattr(os, "fdatasync", lambda fd: flushed.append(os.pread(fd, 10, 0)))
    with open(linux.memfd_create("test"), "rb") as file:
        assert linux.write_durably(file.fileno(), [b"ab", b"c"], 1) == 3
    assert flushed == [b"\0abc"]
