"""Start of the programs that block in place of the mount."""

import os
import socket
from typing import Any

import pytest

from scoutfs.mount.host import programs, reply_writer


def test_a_program_gets_no_terminal_signals_even_if_python_lacks_setsid(monkeypatch: pytest.MonkeyPatch) -> None:
    """The Python of conda-forge is built for a C library without POSIX_SPAWN_SETSID."""
    posix_spawn = os.posix_spawn

    def without_setsid(*arguments: Any, setsid: bool = False, **more: Any) -> int:
        if setsid:
            raise NotImplementedError("posix_spawn: setsid unavailable on this platform")
        return posix_spawn(*arguments, **more)

    monkeypatch.setattr(os, "posix_spawn", without_setsid)
    with socket.socket() as unused:
        pid = programs.spawn(reply_writer, *[unused.fileno()] * 3)
    try:
        assert os.getpgid(pid) == pid
    finally:
        os.waitpid(pid, 0)
        programs.reap(pid)
