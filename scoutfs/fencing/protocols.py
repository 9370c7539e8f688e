"""Terms and tools of SCSI and of NVMe, for messages about persistent reservations."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Vocabulary:
    """Words of one storage protocol.

    identity: term for the name by which a device tells hosts apart
    identity_file: file in which a host has that name
    abort: name of the command that fences a host
    persistence: name of the feature that keeps keys across a restart
    show: quoted command that shows the keys and the reservation
    clear: quoted commands that remove all keys and the reservation
    """

    identity: str
    identity_file: str
    abort: str
    persistence: str
    show: str
    clear: str


SCSI = Vocabulary(
    identity="initiator name",
    identity_file="/etc/iscsi/initiatorname.iscsi",
    abort="PREEMPT AND ABORT",
    persistence="APTPL",
    show="'sg_persist --read-full-status DEVICE'",
    clear=(
        "'sg_persist --out --register-ignore --param-sark=1 DEVICE' and 'sg_persist --out --clear --param-rk=1 DEVICE'"
    ),
)

NVME = Vocabulary(
    identity="host ID",
    identity_file="/etc/nvme/hostid",
    abort="Preempt and Abort",
    persistence="PTPL",
    show="'nvme resv-report --eds DEVICE'",
    clear=(
        "'nvme resv-register --nrkey=1 DEVICE' (if this host has a key, add --rrega=2 --iekey)"
        " and 'nvme resv-release --crkey=1 --rrela=1 DEVICE'"
    ),
)
