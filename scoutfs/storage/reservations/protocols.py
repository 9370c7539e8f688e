"""SCSI and NVMe terms and command lines, for use in messages about persistent reservations."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Vocabulary:
    """The terms and commands of one storage protocol.

    identity: the term for the name by which a device identifies a host
    identity_file: the file that holds that name on a host
    abort: the name of the command that fences a host
    persistence: the name of the feature that preserves keys across a restart
    show: the quoted command line that shows the keys and the reservation
    clear: the quoted command lines that remove all keys and the reservation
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
