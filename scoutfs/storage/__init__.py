"""Access to block devices and volumes: opening and validating them, verified reads, and durable writes.

The modules:

    volume, creation           a volume on its devices, and its first blocks
    device, system             direct I/O, and the system calls that tests can replace
    transfers, aio             concurrent I/O of file data, and the binding for libaio
    health                     hung calls and failed flushes
    identity, signatures       what a device holds: a part of a volume, or something else
    claims                     exclusion between the users of a device on one host
    lease                      the time limit on a node's I/O
    reservations/              fencing through the devices
    questions, confirmations   on-disk queries whether a node is alive, and records that it is dead
    super_writes               superblocks that survive a power cut in the middle of their write
    key_copies, labels         the blocks that hold the volume's key and its label
    backup                     the second copy of the start of the metadata device
    damaged, overlay           views of damaged volumes, and of changes that a device does not have
"""

from scoutfs.storage.claims import Sharing
from scoutfs.storage.device import Device, DeviceError
from scoutfs.storage.system import SystemIO
from scoutfs.storage.volume import Volume, VolumeError, read_quorum_block, read_super_block

__all__ = [
    "Device",
    "DeviceError",
    "Sharing",
    "SystemIO",
    "Volume",
    "VolumeError",
    "read_quorum_block",
    "read_super_block",
]
