"""Races that `KernelSize` must prevent, replayed as sequences of events.  Rule numbers refer to spec 05 §10.6."""

from __future__ import annotations

from scoutfs.mount.kernel_cache.kernel_size import Action, KernelSize, Need, Probe

PAGE = 4096
ACCESS = (0o644, 0, 0, 1)
THREAD = 7


def finish(size: KernelSize, probe: Probe, kernel_size: int) -> None:
    """End a probe that has read `kernel_size` back from the kernel."""
    size.probe_returned(probe, (kernel_size, *ACCESS), True)


def shrunk_beside_a_cached_writer() -> KernelSize:
    """Return the state of a file that another node has truncated to 100 bytes while it is open for writing here."""
    size = KernelSize(10_000, ACCESS)
    size.handles_counted(1, 1)
    size.seen(100)
    return size


def test_a_padded_page_waits_until_the_size_has_shrunk():
    """Rule 2.  With its old size, the kernel would return the padding past byte 100 as data."""
    size = KernelSize(10_000, ACCESS)
    size.seen(100)
    assert size.action(Need.PAGES, PAGE) is Action.PROBE
    probe = size.probe_begun(False)
    assert size.probe_arrived(probe, True) == 100
    assert size.action(Need.PAGES, PAGE) is Action.WAIT
    finish(size, probe, 100)
    assert size.action(Need.PAGES, PAGE) is Action.ANSWER


def test_a_page_with_data_past_the_kernels_size_waits_for_growth():
    """Rule 3.  The kernel may clear bytes 100 to 200, and a mapping would then write those zeros back."""
    size = KernelSize(100, ACCESS)
    size.seen(200)
    assert size.action(Need.PAGES, PAGE) is Action.GROW
    assert size.growth_begun() == 200
    assert size.action(Need.PAGES, PAGE) is Action.WAIT
    size.grown()
    assert size.action(Need.PAGES, PAGE) is Action.ANSWER


def test_growth_waits_for_the_caller_of_a_setattr():
    """Rule 5.  A chmod is preempted before it applies its reply.  It would later cut the grown size back to 100."""
    size = KernelSize(100, ACCESS)
    assert size.set_answered(THREAD, True) == 100
    size.seen(200)
    assert size.action(Need.GROWTH) is Action.LOCK_INODE
    size.thread_seen(THREAD)
    assert size.action(Need.GROWTH) is Action.GROW


def test_a_direct_write_is_not_shown_while_the_old_last_page_is_cached():
    """Rule 8.  A concurrent fstat must not raise the size over the padding of that page."""
    size = KernelSize(100, ACCESS)
    size.write_arrived(THREAD)
    size.written(200, 200)
    size.hide(100)
    assert size.size_requested() == 100
    assert size.action(Need.GROWTH) is Action.ANSWER
    size.write_answered(True, False)
    assert size.size_requested() == 200


def test_beside_a_cached_writer_a_probe_shrinks_the_size_only_under_the_inode_lock():
    """Rule 9.  The probe would clear the bytes that the writer has just copied into the last page."""
    size = shrunk_beside_a_cached_writer()
    assert size.action(Need.SIZE, 100) is Action.LOCK_INODE
    size.probe_blocked(size.probe_begun(True))
    probe = size.probe_begun(False)
    assert size.probe_arrived(probe, False) is None
    finish(size, probe, 10_000)
    size.inode_locked()
    assert size.probe_arrived(size.probe_begun(False), False) == 100


def sizes_given_without_the_inode_lock(is_eof_read: bool) -> set[int | None]:
    """Return the sizes that ten probes give while the attempt to take the inode lock stays blocked."""
    size = shrunk_beside_a_cached_writer()
    size.probe_blocked(size.probe_begun(True))
    given = set()
    for _ in range(10):
        probe = size.probe_begun(False)
        given.add(size.probe_arrived(probe, is_eof_read))
        size.probe_returned(probe, None, True)
    return given


def test_a_probe_eventually_proceeds_without_the_inode_lock():
    """Rule 10.  lseek(2) holds the inode lock while it waits for the size, and would otherwise get the old one."""
    assert sizes_given_without_the_inode_lock(is_eof_read=False) == {None, 100}


def test_a_probe_never_proceeds_without_the_inode_lock_while_the_last_page_is_read():
    """Rule 10.  The lock's holder may be a writer waiting for that page, whose bytes the probe would then clear."""
    assert sizes_given_without_the_inode_lock(is_eof_read=True) == {None}


def test_a_probe_delivers_a_new_mode_during_a_write():
    """Rule 11.  The write may wait for offline data for hours, and a chmod on another node must still take effect."""
    size = KernelSize(100, ACCESS)
    size.write_arrived(THREAD)
    size.access_seen((0o600, 0, 0, 1), True)
    size.probe_blocked(size.probe_begun(True))
    assert size.action(Need.SIZE, 100) is Action.PROBE
    assert size.probe_arrived(size.probe_begun(False), False) == 100


def test_each_request_probes_again_while_a_write_may_be_unfinished():
    """Rule 16.  The writer is preempted after its reply, and may raise the kernel's size to 200 at any time."""
    size = KernelSize(100, ACCESS)
    size.write_arrived(THREAD)
    size.written(200, 200)
    size.write_answered(False, False)
    size.seen(50)  # another node has truncated the file
    size.probe_blocked(size.probe_begun(True))
    probe = size.probe_begun(False)
    assert size.probe_arrived(probe, False) == 50
    finish(size, probe, 50)
    assert size.action(Need.SIZE, 50) is Action.ANSWER  # for the request that started the probe
    assert size.action(Need.SIZE, size.size_requested()) is Action.PROBE


def test_growth_waits_for_a_probe_that_has_given_a_size():
    """Rule 20.  The probe's thread is preempted before it applies the size 100, which would undo the growth."""
    size = KernelSize(10_000, ACCESS)
    size.seen(100)
    probe = size.probe_begun(False)
    assert size.probe_arrived(probe, False) == 100
    size.seen(5000)
    assert size.action(Need.GROWTH) is Action.WAIT
    finish(size, probe, 100)
    assert size.action(Need.GROWTH) is Action.GROW
