"""System calls that some Pythons lack."""

import mmap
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


def test_a_durable_write_takes_any_buffers_and_releases_them() -> None:
    growing = bytearray(b"cd")
    with open(linux.memfd_create("test"), "rb") as file, mmap.mmap(-1, 4096) as mapping:
        mapping[:2] = b"gh"
        with memoryview(mapping)[:2] as mapped:
            parts = [b"ab", growing, b"", memoryview(b"xefx")[1:3], mapped]
            assert linux.write_durably(file.fileno(), parts, 5 << 30) == 8
            assert os.pread(file.fileno(), 20, (5 << 30) - 1) == b"\0abcdefgh"
            with pytest.raises(OSError, match="Bad file descriptor"):
                linux.write_durably(-1, parts, 0)
    growing += b"fails while the buffer is exported"


def test_a_durable_write_has_the_flag_and_is_repeated_after_a_signal(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []

    def call(name: str, *arguments: object) -> int:
        calls.append((name, arguments[-1]))
        if len(calls) == 1:
            raise InterruptedError
        return 1

    monkeypatch.setattr(linux, "_call", call)
    assert linux.write_durably(0, [b"a"], 0) == 1
    assert calls == [("pwritev64v2", 2)] * 2  # RWF_DSYNC in <linux/fs.h>
