"""Fencing by SCSI and NVMe persistent reservations (docs/internals/design.md#persistent-reservations).

The modules:

    reservation_rules      which keys are registered and removed, and when
    reservations           the I/O shell around these rules
    logical_units, ports   a device with all its paths, and the interface to one path
    scsi, nvme             the commands of each protocol
    protocols              their terms, for use in messages
    trial                  the two-host test of `scoutfs check-fencing`
"""
