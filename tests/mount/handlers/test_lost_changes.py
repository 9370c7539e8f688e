"""The callers that a sync tells of a loss (docs/internals/design.md#lost-changes)."""

from functools import partial

import pytest

from scoutfs.mount.handlers import loss_reports
from scoutfs.mount.handlers.lost_changes import VOLUME, LostChanges

INIT, SCRIPT, OTHER_SCRIPT, THREAD = 1, 10, 20, 21
FILE = 7


@pytest.fixture
def lost() -> LostChanges:
    changes = LostChanges()
    changes.fenced([INIT, SCRIPT, OTHER_SCRIPT, THREAD])
    changes.add(FILE)
    return changes


def child_of(parent: int, pid: int) -> list[int]:
    return [pid, pid, parent, INIT]


@pytest.mark.parametrize("ino", [FILE, VOLUME])
def test_a_loss_is_reported_once_to_each_script(lost: LostChanges, ino: int) -> None:
    callers = child_of(SCRIPT, 100), child_of(SCRIPT, 101), child_of(OTHER_SCRIPT, 102), child_of(OTHER_SCRIPT, 103)
    assert [lost.tell([ino], each) for each in callers] == [True, False, True, False]


def test_a_loss_is_reported_once_to_each_thread_that_existed_at_the_time(lost: LostChanges) -> None:
    callers = [[tid, OTHER_SCRIPT, INIT] for tid in (THREAD, OTHER_SCRIPT, THREAD)]
    assert [lost.tell([FILE], each) for each in callers] == [True, True, False]


def test_a_call_that_drops_the_error_does_not_consume_it(lost: LostChanges) -> None:
    assert lost.tell([VOLUME], child_of(SCRIPT, 100), is_heard=False)
    assert lost.tell([VOLUME], child_of(SCRIPT, 101))


def test_other_files_are_not_affected(lost: LostChanges) -> None:
    assert not lost.tell([FILE + 1], child_of(SCRIPT, 100))


def test_a_second_loss_is_reported_again(lost: LostChanges) -> None:
    assert lost.tell([FILE], child_of(SCRIPT, 100))
    lost.fenced([INIT, SCRIPT])
    lost.add(FILE)
    assert lost.tell([FILE], child_of(SCRIPT, 101))


def test_no_hidden_caller_consumes_the_error_of_another(lost: LostChanges) -> None:
    assert lost.tell([FILE], [0])
    assert lost.tell([FILE], [100, 100])  # it has no visible ancestor
    assert lost.tell([FILE], [0])


async def test_an_untraceable_sync_may_be_one_that_drops_the_error(lost: LostChanges, monkeypatch) -> None:
    monkeypatch.setattr(loss_reports, "is_untraceable", lambda tid: True)
    report = partial(loss_reports.report_loss, None, lost, VOLUME, THREAD)
    for is_ioctl in False, False, True:
        with pytest.raises(loss_reports.ChangesLost):
            await report(is_ioctl=is_ioctl)
    await report()
