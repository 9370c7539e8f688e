"""Tests of the error messages and exit statuses that commands share with the original."""

from scoutfs.errors import ScoutfsError, UsageError
from scoutfs.tools.arguments import run_command


def fails_with(error):
    def body():
        raise error

    return body


def test_the_status_of_the_body_is_returned(capsys):
    assert run_command("mkfs", "mkfs", lambda: 3) == 3
    assert capsys.readouterr() == ("", "")


def test_usage_errors(capsys):
    assert run_command("mkfs", "scoutfs mkfs", fails_with(UsageError("no device"))) == 64
    assert capsys.readouterr() == ("", "scoutfs mkfs: no device\nTry `scoutfs mkfs --help' for more information.\n")


def test_other_errors(capsys):
    assert run_command("mkfs", "mkfs.scoutfs", fails_with(ScoutfsError("m: is full", 28))) == 1
    assert capsys.readouterr() == ("", "m: is full\nscoutfs: mkfs failed: No space left on device (28)\n")


def test_an_interrupt(capsys):
    assert run_command("mkfs", "mkfs", fails_with(KeyboardInterrupt())) == 130
    assert capsys.readouterr() == ("", "scoutfs: mkfs was interrupted\n")
