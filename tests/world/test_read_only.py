"""A read-only node beside a writer."""

import os

import pytest

from tests.world import steps
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated


@simulated
def test_read_only_node_sees_unsynced_changes_at_once(world: World) -> None:
    [writer] = steps.start(world, 1)
    reader = world.add_host()
    reader.mount("ro")
    assert not reader.run(SystemCalls.exists, "file")
    for contents in (b"first", b"second" * 1000):
        writer.run(SystemCalls.write_file, "file", contents, syncs=False)
        assert reader.run(SystemCalls.read_file, "file") == contents


@pytest.mark.parametrize("is_mapped", [True, False], ids=["mapping", "descriptor"])
@simulated
def test_open_file_on_a_read_only_node_shows_each_overwrite(world: World, is_mapped: bool) -> None:
    """The second overwrite changes neither the data version nor the mtime on the volume, since it needs no commit."""
    [writer] = steps.start(world, 1)
    steps.write(writer, "file", b"a" * 5000)
    reader = world.add_host()
    reader.mount("ro")
    reading = reader.shell()
    writing = writer.shell()
    read_file = reading.call("open", "file")
    written_file = writing.call("open", "file", os.O_WRONLY)

    def first_byte() -> bytes:
        return reading.call("access_mapping", read_file, 0) if is_mapped else reading.call("read", read_file, 0, 1)

    assert first_byte() == b"a"
    for byte in (b"b", b"c"):
        writing.call("write", written_file, 0, byte)
        writing.call("fsync", written_file, data_only=True)
        assert first_byte() == byte


@simulated
def test_read_only_node_keeps_the_pages_of_an_unchanged_file(world: World) -> None:
    [writer] = steps.start(world, 1)
    steps.write(writer, "file")
    writer.unmount()  # closes the data version
    steps.mount_all(writer)
    reader = world.add_host()
    reader.mount("ro")
    shell = reader.shell()
    file = shell.call("open", "file")
    shell.call("access_mapping", file, 0)
    steps.write(writer, "other")
    world.sleep(3.0)
    assert file.inode.pages
