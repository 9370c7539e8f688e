"""Opening the devices of a possibly damaged volume for fsck, and checking that it is safe to repair them."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from scoutfs.fencing.registration import LocalFencer
from scoutfs.fsck.check import Outcome
from scoutfs.fsck.kinds import Kind
from scoutfs.storage import Device, Sharing, SystemIO
from scoutfs.storage.identity import Identity, Proof, identify
from scoutfs.tools.offline.contents import identify_for_writing
from scoutfs.tools.wrong_paths import refuse_directory


@contextmanager
def open_devices(
    paths: Sequence[str], io: SystemIO | None = None, *, writable: bool = False, accept_outdated: bool = False
) -> Iterator[Identity]:
    """Open one device, or two in either order, and yield an `Identity` that says which holds metadata and which data.

    Raises ScoutfsError like `identify` and `identify_for_writing`, and with EBUSY if `writable` is set and a device is
    in use on this host.
    """
    for path in paths:
        refuse_directory(path)
    sharing = Sharing.EXCLUSIVE if writable else Sharing.NONE
    with ExitStack() as stack:
        devices = [stack.enter_context(Device.open(path, writable=writable, sharing=sharing, io=io)) for path in paths]
        yield identify_for_writing(devices, accept_outdated=accept_outdated) if writable else identify(devices)


def reason_not_to_accept(found: Identity, *, automatic: bool) -> str:
    """Return why a repair must not trust `found.data` to be the volume's data device, or "" if it may."""
    assert found.data is not None
    if found.proof is Proof.SUPER_BLOCK or (found.proof is not Proof.NONE and not automatic):
        return ""
    options = "-y --accept-data-device" if found.proof is Proof.NONE else "-y"
    text = f"nothing proves that {found.data.path} has the current data of this volume"
    return (
        f"{text}: inspect recent files with 'scoutfs cat [-m META] DEVICE PATH'; if they are correct, repair with"
        f" {options}"
    )


def reason_not_to_repair(outcome: Outcome) -> str:
    """Return why the volume may still be mounted on some host, or "" if it is safe to repair."""
    if outcome.super_block is None:
        text = "the superblock is damaged, so the list of mounted nodes is lost"
        return f"{text}: if no host has the volume mounted, use --offline"
    fencer = LocalFencer(fsid=outcome.super_block.fsid, own_rid=0)
    for finding in outcome.report.findings():
        if finding.kind in (Kind.MOUNTED_CLIENT, Kind.QUORUM_SLOT_USED):
            rid = finding.details["rid"]
            if not fencer.fence(rid, given_up=lambda: True).dead:
                text = f"node {rid:016x} is recorded as mounted: unmount the volume on all hosts."
                remedy = "If that node has crashed, mount and unmount the volume"
                override = "only if that fails and no host has the volume mounted, use --offline"
                return f"{text} {remedy}; {override}: see fsck.scoutfs(8)"
        elif finding.where == "mounted_clients":
            return "the records of mounted nodes are damaged: if no host has the volume mounted, use --offline"
    return ""
