"""The checksum used on disk and on the wire: CRC-32C without the final inversion (spec 01 §2.2)."""

import crc32c as _crc32c

type Buffer = bytes | bytearray | memoryview

_ALL_ONES = 0xFFFFFFFF


def checksum(*parts: Buffer) -> int:
    """Return the 32-bit checksum of the concatenated `parts`.

    This is the reflected Castagnoli CRC with an initial value of all ones and **no** final inversion, so it is the
    complement of what common CRC-32C libraries return.  It is used for blocks (all but the first four bytes), for UDP
    messages (the first 28 bytes), and to hash xattr names for their keys.
    """
    value = 0
    for part in parts:
        value = _crc32c.crc32c(part, value)
    return int(value) ^ _ALL_ONES
