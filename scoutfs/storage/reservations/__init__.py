"""Fencing by SCSI and NVMe persistent reservations (docs/design.md#persistent-reservations)."""
