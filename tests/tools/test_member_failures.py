"""Messages of `scoutfs member` for failures that no real cluster gives on demand."""

import errno
from unittest import mock

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.tools import member


def test_a_device_that_fails_after_a_change_does_not_look_like_a_refusal():
    reports = [mock.Mock(), ScoutfsError("the slots cannot be read", errno.EIO)]
    with (
        mock.patch.multiple(member, _report=mock.Mock(side_effect=reports), _change=mock.DEFAULT),
        pytest.raises(ScoutfsError, match=r"^the change is done, but the slots cannot be read"),
    ):
        member.change_slots("/mnt", {}, force=False)
