"""Checks before a mount changes anything."""

import errno
import hashlib
import mmap
import os
from pathlib import Path
from unittest import mock

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.fencing import daemon
from scoutfs.fencing.registration import HostIdentity, Registration, live_mounts
from scoutfs.format.block import FormatError
from scoutfs.host.mount_table import MountEntry
from scoutfs.mount.host import syscalls
from scoutfs.mount.options import parse_options
from scoutfs.mount.session.preflight import MountRequest, check_directory, check_not_a_copy, prepare
from scoutfs.storage.device import Device
from scoutfs.storage.system import SystemIO
from scoutfs.storage.volume import Volume
from tests.faults import KINDS, NthFails
from tests.images import unpack_volume
from tests.loops import loop_device, needs_loop_devices


@pytest.fixture(autouse=True)
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("SCOUTFS_STATE_DIR", str(tmp_path / "state"))
    return tmp_path / "state" / "mounts"


@pytest.fixture(scope="module")
def images(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """Metadata and data image of a volume that the original made; tests leave them as they are."""
    return unpack_volume("v2-3slot", tmp_path_factory.mktemp("volume"))


def request(images: tuple[Path, Path], directory: Path, options: str = "") -> MountRequest:
    meta, data = images
    return MountRequest(str(data), str(directory), parse_options(f"metadev_path={meta},{options}"))


def silent(text: str) -> None:
    pytest.fail(f"nothing should be said: {text}")


def digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.sha256(file.read(1 << 20)).hexdigest()


def test_a_valid_request(images, tmp_path):
    prepared = prepare(request(images, tmp_path, "quorum_slot_nr=1"), silent)
    with prepared.volume as volume:
        assert prepared.directory == str(tmp_path)
        assert volume.super.quorum_config.slots.keys() == {0, 1, 2}
        assert prepared.root.inode.mode == 0o40755


@pytest.mark.parametrize("copied", [(0,), (1,), (0, 1)], ids=["metadata", "data", "both"])
def test_a_copy_of_a_mounted_volume_is_refused(images, tmp_path, copied):
    copies = unpack_volume("v2-3slot", tmp_path)
    mixed = tuple(copies[role] if role in copied else images[role] for role in (0, 1))
    with Volume.open(images[1], images[0]) as volume:
        places = volume.meta.place, volume.data.place
        live = Registration.create(fsid=volume.fsid, rid=1, mount_point="/live", places=places)
        # as for the member process
        live.set_children(os.getppid())
    with pytest.raises(ScoutfsError, match=r"this volume is mounted at /live .* a copy only with ro,norecovery"):
        prepare(request(mixed, tmp_path, "quorum_slot_nr=1"), silent)
    prepare(request(mixed, tmp_path, "ro,norecovery"), silent).volume.close()
    prepare(request(images, tmp_path, "quorum_slot_nr=1"), silent).volume.close()
    live.release(clean=False)
    prepare(request(mixed, tmp_path, "quorum_slot_nr=1"), silent).volume.close()


def test_an_image_without_direct_io_is_refused_for_several_hosts(images, tmp_path, monkeypatch):
    class Cached(SystemIO):
        def open(self, path: str, flags: int) -> int:
            if flags & os.O_DIRECT and path == str(images[1]):
                raise OSError(errno.EINVAL, "no O_DIRECT")
            return super().open(path, flags)

    member = request(images, tmp_path, "quorum_slot_nr=1")
    prepare(member, silent, io=Cached()).volume.close()
    monkeypatch.setattr("scoutfs.mount.session.preflight.is_local", lambda address: False)
    with pytest.raises(ScoutfsError, match=f"{images[1]}: its filesystem does not support O_DIRECT"):
        prepare(member, silent, io=Cached())
    prepare(request(images, tmp_path, "ro,norecovery"), silent, io=Cached()).volume.close()


@pytest.mark.parametrize(("device", "advice"), [("/dev/null", "mount a copy only"), ("/dev/gone", "umount.scoutfs -f")])
def test_a_volume_that_is_mounted_from_another_device_is_refused(monkeypatch, device: str, advice: str):
    record = mock.Mock(fsid=7, devices=[device], places=["elsewhere"])
    monkeypatch.setattr("scoutfs.mount.session.preflight.live_mounts", lambda *_: [record])
    with pytest.raises(ScoutfsError, match=advice):
        check_not_a_copy(mock.Mock(fsid=7))


@needs_loop_devices
def test_a_loop_device_is_not_a_copy_of_its_file(images):
    with loop_device(images[1], "--offset=65536") as path, Device.open(path) as loop, Device.open(images[1]) as file:
        assert loop.place == file.part(65536).place != file.place


def test_a_client_without_any_member(images, tmp_path):
    said: list[str] = []
    prepare(request(images, tmp_path), said.append).volume.close()
    [text] = said
    assert text.startswith("no member of this volume is mounted, so file operations will block until one is")
    assert "; slots: 0 at " in text
    prepare(request(images, tmp_path, "ro,norecovery"), silent).volume.close()


def test_a_member_warns_if_another_host_has_a_slot_and_no_fence_daemon_runs(images, tmp_path, monkeypatch):
    monkeypatch.setenv("SCOUTFS_RUN_DIR", str(tmp_path / "run"))
    said: list[str] = []

    def warnings(options: str) -> int:
        said.clear()
        prepare(request(images, tmp_path, options), said.append).volume.close()
        return sum("scoutfs-fenced" in text for text in said)

    assert warnings("quorum_slot_nr=1") == 0  # all slots of this volume belong to this host
    monkeypatch.setattr(daemon, "is_needed", lambda own, members: True)
    assert warnings("quorum_slot_nr=1") == 1
    assert "scoutfs-fenced is not running on this host" in said[0]
    assert warnings("") == 0
    fd = daemon.announce()
    assert warnings("quorum_slot_nr=1") == 0
    os.close(fd)
    assert warnings("quorum_slot_nr=1") == 1


def test_a_member_finds_its_slot_by_its_address(images, tmp_path, monkeypatch):
    def slot(*is_local: bool) -> int:
        answers = iter(is_local)
        monkeypatch.setattr("scoutfs.mount.cluster.slots.is_local", lambda address: next(answers, False))
        prepared = prepare(request(images, tmp_path, "quorum_slot_nr=auto"), lambda text: None)
        prepared.volume.close()
        return prepared.request.options.slot

    assert (slot(False, True), slot()) == (1, -1)
    with pytest.raises(ScoutfsError, match="slots 0, 1 all have addresses of this host"):
        slot(True, True)


def test_a_slot_that_does_not_exist(images, tmp_path):
    with pytest.raises(ScoutfsError, match="usable slots: 0,1,2"):
        prepare(request(images, tmp_path, "quorum_slot_nr=14"), silent)


def test_a_slot_that_is_mounted_on_this_host(images, tmp_path):
    with Volume.open(images[1], images[0], writable=False) as volume:
        fsid = volume.fsid
    registration = Registration.create(fsid=fsid, rid=17, slot=1, mount_point="/mnt/first")
    try:
        with pytest.raises(ScoutfsError) as caught:
            prepare(request(images, tmp_path, "quorum_slot_nr=1"), silent)
        assert caught.value.errno == errno.EADDRINUSE
        assert "quorum_slot_nr=1" in str(caught.value)
        assert "/mnt/first" in str(caught.value)
        assert str(os.getpid()) in str(caught.value)
        # another slot, or none, can be mounted at the same time
        for options in ("quorum_slot_nr=2", ""):
            prepare(request(images, tmp_path, options), [].append).volume.close()
    finally:
        # after an unclean end the lock is free, so the mount is dead and its slot available
        registration.release(clean=False)
    prepare(request(images, tmp_path, "quorum_slot_nr=1"), silent).volume.close()


def test_only_live_mounts_of_this_boot_count(state):
    host = HostIdentity.current()
    alive = Registration.create(fsid=1, rid=1)
    dead = Registration.create(fsid=1, rid=2)
    elsewhere = Registration.create(fsid=1, rid=3, host=HostIdentity("other boot", "", 0, 0))
    dead.release(clean=False)
    (state / "garbage").write_bytes(b"\xff" * 10)
    try:
        assert [record.rid for record in live_mounts(state, host.boot_id)] == [1]
        assert list(live_mounts(state / "absent", host.boot_id)) == []
    finally:
        alive.release(clean=True)
        elsewhere.release(clean=True)


def test_directories(tmp_path):
    assert check_directory(str(tmp_path), silent) == str(tmp_path)
    (tmp_path / "d").mkdir()
    (tmp_path / "link").symlink_to("d")
    assert check_directory(str(tmp_path / "link"), silent) == str(tmp_path / "d")
    (tmp_path / "file").touch()
    with pytest.raises(ScoutfsError, match="not a directory") as caught:
        check_directory(str(tmp_path / "file"), silent)
    assert caught.value.errno == errno.ENOTDIR
    with pytest.raises(ScoutfsError, match="No such file"):
        check_directory(str(tmp_path / "absent"), silent)
    with pytest.raises(ScoutfsError, match="No such file"):
        check_directory(str(tmp_path / "absent" / "below"), silent)


def test_a_directory_with_a_live_scoutfs_mount(tmp_path, monkeypatch):
    entry = MountEntry(1, "0:5", "/", str(tmp_path), syscalls.FILESYSTEM_TYPE, "/dev/x")
    monkeypatch.setattr("scoutfs.host.mount_table.mount_table", lambda: [entry])
    with pytest.raises(ScoutfsError, match=r"a ScoutFS volume \(/dev/x\) is mounted here") as caught:
        check_directory(str(tmp_path), silent)
    assert caught.value.errno == errno.EBUSY


@pytest.mark.parametrize("kind", KINDS)
def test_every_operation_on_the_devices_fails_in_turn(images, tmp_path, kind):
    before = [digest(path) for path in images]
    wanted = request(images, tmp_path, "quorum_slot_nr=0")
    told = []
    for n in range(1, 1000):
        io = NthFails(n, kind)
        try:
            prepare(wanted, silent, io=io).volume.close()
        except (ScoutfsError, FormatError) as error:
            told.append(str(error))
        if io.happened is None:
            break
    assert 5 < n < 100
    assert [digest(path) for path in images] == before
    assert all("\n" not in text for text in told)
    assert all(text.startswith(tuple(str(path) for path in images)) for text in told), told
    # no file stays open or locked
    paths = {os.path.realpath(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd")}
    assert not paths & {str(path) for path in images}


@pytest.mark.parametrize("kibibytes", [16, 64])
def test_only_ro_mounts_are_allowed_with_an_untested_page_size(images, tmp_path, monkeypatch, kibibytes):
    monkeypatch.setattr(mmap, "PAGESIZE", kibibytes << 10)
    with pytest.raises(ScoutfsError, match=f"pages of {kibibytes} KiB.*boot a kernel with 4 KiB pages.*with ro"):
        prepare(request(images, tmp_path, "quorum_slot_nr=1"), silent)
    prepare(request(images, tmp_path, "ro,norecovery"), silent).volume.close()


@pytest.mark.parametrize(("are_known", "warnings"), [(True, 0), (False, 1)])
def test_an_architecture_with_unknown_system_calls_gets_a_warning(images, tmp_path, monkeypatch, are_known, warnings):
    monkeypatch.setattr("scoutfs.mount.callers.call_numbers.ARE_KNOWN", are_known)
    said: list[str] = []
    prepare(request(images, tmp_path, "quorum_slot_nr=1"), said.append).volume.close()
    assert [text.partition(",")[0] for text in said] == ["warning: a 32-bit node recognizes no system calls"] * warnings


def test_a_yama_that_forbids_tracing_is_named(images, tmp_path, monkeypatch):
    monkeypatch.setattr("scoutfs.mount.session.preflight.is_tracing_forbidden", lambda: True)
    said: list[str] = []
    prepare(request(images, tmp_path, "quorum_slot_nr=1"), said.append).volume.close()
    assert ["kernel.yama.ptrace_scope=3" in text for text in said] == [True]
