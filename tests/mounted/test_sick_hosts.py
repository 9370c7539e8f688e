"""A host whose storage fails for a moment, as programs and `scoutfs status` see it."""

import errno
import json
import os
from collections.abc import Callable
from functools import partial

import pytest

from scoutfs.tools.cluster.storage import StorageFault
from tests.mounted.cluster import wait_until
from tests.mounted.hosts import Hosts


def test_a_transient_read_error_leaves_no_trace(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("h", 1, 1)
    writer, reader = (hosts.mounts[nr] for nr in hosts.start())
    contents = os.urandom(1 << 20)
    for name in ("open", "closed"):
        (writer.directory / name).mkdir()
        (writer.directory / name / "file").write_bytes(contents)
    with (reader.directory / "open/file").open("rb", buffering=0) as file:
        hosts[1].storage.set_fault(StorageFault.FAILS)
        for request in (partial(os.pread, file.fileno(), 4096, 0), (reader.directory / "closed/file").read_bytes):
            with pytest.raises(OSError, match=os.strerror(errno.EIO)):
                request()
        hosts[1].storage.set_fault(None)
        assert file.read() == contents
    assert (reader.directory / "closed/file").read_bytes() == contents

    def problems() -> list[str]:
        found = json.loads(hosts.scoutfs(1, "status", "--json").stdout)["problems"]
        return [problem["text"] for problem in found if "has the only quorum slot" not in problem["text"]]

    wait_until(lambda: not problems(), "a status without other problems than the single slot")
    assert hosts.fenced() == []
