"""Log output with a stalled reader."""

import logging
import threading

import pytest

from scoutfs.host import background_log
from scoutfs.host.background_log import QUEUE_MAX, BackgroundLog, LogStream


class Reader:
    """Destination that blocks until `resumed` is set."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.stalled, self.resumed = threading.Event(), threading.Event()

    def __call__(self, level: int, line: str) -> None:
        self.stalled.set()
        assert self.resumed.wait(30)
        self.lines.append(line)


def test_lines_wait_up_to_a_limit_and_the_rest_is_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_log, "FLUSH_TIMEOUT", 30.0)
    reader = Reader()
    log = BackgroundLog(reader, "note: {}".format)
    with log.running():
        log(logging.INFO, "0")
        assert reader.stalled.wait(30)
        for number in range(1, QUEUE_MAX + 8):
            log(logging.INFO, str(number))
        reader.resumed.set()
    reader.lines.remove("note: 7 log lines were dropped, because their reader was stalled")
    assert reader.lines == [str(number) for number in range(QUEUE_MAX + 1)]


def test_a_stalled_reader_does_not_block_shutdown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_log, "FLUSH_TIMEOUT", 0.01)
    reader = Reader()
    log = BackgroundLog(reader, str)
    with log.running():
        log(logging.INFO, "stuck")
    log(logging.INFO, "later")
    assert reader.lines == []
    reader.resumed.set()


def test_output_of_libraries_is_logged_once() -> None:
    lines: list[str] = []
    stream = LogStream(lambda level, text: lines.append(text))
    for text in ("accept failed", "other", "accept failed"):
        print(text, file=stream, flush=True)
    assert lines == ["accept failed", "other"]
