"""Daemonizing, readiness, and the log."""

import json
import logging
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.host.service_manager import notify_service_manager
from scoutfs.mount.host.daemonize import ExitCode, LogFile, MountLog, PipeReadiness, format_line

PROGRAM = """
import os, signal, sys, time
from scoutfs.mount.host.daemonize import ExitCode, run_in_background

def run(readiness):
    {body}

sys.exit(run_in_background("test", run))
"""


def background(body: str, **how) -> subprocess.CompletedProcess[str]:
    script = PROGRAM.format(body=body.replace("\n", "\n    "))
    return subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=30, check=False, **how
    )


def test_the_command_returns_when_the_child_is_ready(tmp_path: Path):
    mark = tmp_path / "mark"
    body = f"""readiness.say("half-way")
readiness.ready()
with open({str(mark)!r}, "w") as file:
    file.write(f"{{os.getpid()}} {{os.getsid(0)}} {{os.getcwd()}}")
os.rename({str(mark)!r}, {str(mark)!r} + ".done")
return 0"""
    done = background(body)
    assert (done.returncode, done.stderr) == (0, "test: half-way\n")
    finished = Path(f"{mark}.done")
    deadline = time.monotonic() + 20
    while not finished.exists():
        assert time.monotonic() < deadline
        time.sleep(0.01)
    pid, session, directory = finished.read_text().split()
    assert pid == session
    assert directory == "/"


def test_the_child_closes_inherited_pipes_and_locks():
    # capture_output waits for end-of-file, which a child with the inherited pipes would hold back until it exits
    start = time.monotonic()
    done = background("readiness.ready()\ntime.sleep(20)\nreturn 0")
    assert done.returncode == 0
    assert time.monotonic() - start < 15


@pytest.mark.long
@pytest.mark.parametrize("code", [1, 2, 4, 16, 32])
def test_a_failure_prints_one_line_and_returns_its_code(code):
    done = background(f"readiness.failed(ExitCode({code}), 'the reason')\nreturn {code}")
    assert (done.returncode, done.stderr) == (code, "test: the reason\n")


def test_an_exception_in_the_child_is_reported():
    done = background("raise ZeroDivisionError('oops')")
    assert done.returncode == ExitCode.INTERNAL
    assert "oops" in done.stderr
    assert done.stderr.count("\n") == 1


def test_a_killed_child_is_reported():
    done = background("os.kill(os.getpid(), signal.SIGKILL)")
    assert done.returncode == ExitCode.INTERNAL
    assert "signal 9" in done.stderr


def test_a_signal_to_the_command_ends_the_child():
    script = PROGRAM.format(body='readiness.say("waiting")\n    time.sleep(60)')
    process = subprocess.Popen([sys.executable, "-c", script], stderr=subprocess.PIPE, text=True)
    try:
        assert process.stderr.readline() == "test: waiting\n"
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=20)
    finally:
        process.kill()
    assert process.returncode == ExitCode.INTERRUPTED


def test_a_second_interrupt_ends_the_wait_for_a_child_that_cannot_stop(tmp_path):
    """Blocking the signal has the same effect as a read from a hung device."""
    device = tmp_path / "device"
    os.mkfifo(device)
    body = "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])"
    script = PROGRAM.format(body=f"{body}\n    open({str(device)!r}).read()")
    process = subprocess.Popen([sys.executable, "-c", script], stderr=subprocess.PIPE, text=True)
    try:
        with device.open("w"):
            process.send_signal(signal.SIGINT)
            assert "press Ctrl-C again" in process.stderr.readline()
            process.send_signal(signal.SIGINT)
            assert "still stopping in the background" in process.communicate(timeout=20)[1]
    finally:
        process.kill()
    assert process.returncode == ExitCode.INTERRUPTED


def test_an_interrupted_command_fails_even_if_the_child_gets_ready_before_it_unmounts():
    body = """signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.kill(os.getppid(), signal.SIGTERM)
while not signal.sigtimedwait([signal.SIGTERM], 1):
    readiness.say("waiting")
readiness.ready()
return 0"""
    assert background(body).returncode == ExitCode.INTERRUPTED


def test_an_interrupt_ignored_at_startup_does_not_end_the_child():
    """A script starts its background jobs like this."""
    body = "os.kill(os.getppid(), signal.SIGINT)\nreadiness.ready()\nreturn 0"
    done = background(body, preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_IGN))
    assert (done.returncode, done.stderr) == (0, "")


def test_a_pipe_without_a_reader_is_ignored():
    reading, writing = os.pipe()
    readiness = PipeReadiness(writing)
    os.close(reading)
    readiness.say("without a reader")
    readiness.ready()
    readiness.ready()
    readiness.failed(ExitCode.FAILURE, "later")


def test_the_messages_in_the_pipe():
    reading, writing = os.pipe()
    readiness = PipeReadiness(writing)
    readiness.say("a line")
    readiness.ready(ExitCode.TABLE, "but")
    with os.fdopen(reading) as lines:
        assert [json.loads(line) for line in lines] == [{"say": "a line"}, {"exit": 16, "text": "but"}]


@pytest.mark.parametrize(
    ("level", "line"),
    [
        (logging.INFO, "scoutfs f.012345.r.bbbb00: text"),
        (logging.WARNING, "scoutfs f.012345.r.bbbb00 warning: text"),
        (logging.ERROR, "scoutfs f.012345.r.bbbb00 error: text"),
        (logging.CRITICAL, "scoutfs f.012345.r.bbbb00 error: text"),
    ],
)
def test_the_format_of_log_lines(level, line):
    # spec 02 §10.1
    assert format_line("f.012345.r.bbbb00", level, "text") == line


def test_a_log_message_is_one_line():
    assert format_line("f.0.r.0", logging.INFO, "a\nb") == "scoutfs f.0.r.0: a b"


def test_syslog(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    log = MountLog("f.0.r.0", foreground=False, syslog="log")
    log(logging.INFO, "before there is a syslog")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as syslog:
        syslog.bind("log")
        log(logging.WARNING, "first")
        assert syslog.recv(1000) == b"<28>scoutfs[%d]: scoutfs f.0.r.0 warning: first" % os.getpid()
    os.unlink("log")
    log(logging.ERROR, "while it is away")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as syslog:
        syslog.bind("log")
        log(logging.ERROR, "again")
        assert syslog.recv(1000) == b"<27>scoutfs[%d]: scoutfs f.0.r.0 error: again" % os.getpid()
        # without a reader they are dropped, and do not block
        for _ in range(2000):
            log(logging.INFO, "x" * 1000)
    log.close()
    log.close()


def test_a_log_file_that_is_rotated(tmp_path: Path, capfd: pytest.CaptureFixture[str]):
    path = tmp_path / "log"
    path.write_text("of the last mount\n")
    log = MountLog("f.0.r.0", foreground=True, file=LogFile(str(path)))
    log(logging.WARNING, "first")
    path.rename(tmp_path / "log.1")
    log(logging.INFO, "second")
    log.close()
    first, second = (tmp_path / name for name in ("log.1", "log"))
    assert first.read_text().startswith("of the last mount\n2")
    assert first.read_text().endswith(" scoutfs f.0.r.0 warning: first\n")
    assert second.read_text().endswith(" scoutfs f.0.r.0: second\n")
    assert first.read_text() + second.read_text() == f"of the last mount\n{log.text()}"
    assert capfd.readouterr().err == ""


def test_a_log_file_that_cannot_be_opened(tmp_path: Path):
    with pytest.raises(ScoutfsError, match=f"^log={tmp_path}: Is a directory$"):
        LogFile(str(tmp_path))


def test_the_latest_lines_are_kept(capfd: pytest.CaptureFixture[str]):
    log = MountLog("f.0.r.0", foreground=True)
    for number in range(MountLog.KEPT_LINES + 10):
        log(logging.INFO, f"line {number}")
    kept = log.text().splitlines()
    assert len(kept) == MountLog.KEPT_LINES
    assert kept[-1].endswith(f" scoutfs f.0.r.0: line {MountLog.KEPT_LINES + 9}")
    assert kept[0].endswith("line 10")
    assert capfd.readouterr().err.splitlines()[0] == "scoutfs f.0.r.0: line 0"


def test_the_service_manager_is_notified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("notify")
        notify_service_manager("READY=1")
        assert manager.recv(100) == b"READY=1"
    notify_service_manager("STOPPING=1")
    monkeypatch.delenv("NOTIFY_SOCKET")
    notify_service_manager("READY=1")
