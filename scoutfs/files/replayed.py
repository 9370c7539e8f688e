"""The synced state of a volume for readers without a server, which includes the intent logs (spec 07 §13.7)."""

import copy

from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.metadata.damaged import Report
from scoutfs.storage.volume import Volume
lazy from scoutfs.metadata.shared_trees.replay_view import replay_in_memory

_WHAT_TO_DO = (
    "'scoutfs cp -r [-m META] DEVICE / TARGET' copies everything else; if no host has the volume mounted,"
    " 'fsck.scoutfs -y --offline DEVICES' keeps the records that can be read"
)


def with_logs_replayed(volume: Volume, report: Report | None) -> Volume:
    """Return a view of a volume in which the intent logs are replayed, or `volume` itself if it can have no records.

    Nothing is written.  Closing the view closes `volume`, and so does any error.  Raises DeviceError.

    report: called for each log that cannot be replayed completely.  If it is None, such a log raises DamagedBlock.
    """
    if not volume.super.may_have_records:
        return volume
    try:
        replayed = replay_in_memory(volume.meta)
        view = copy.copy(volume)
        view.log_losses = tuple(
            f"{volume.metadata_path}: {text}: {_WHAT_TO_DO}" for text in replayed.loss_texts().values()
        )
        for text in view.log_losses:
            if report is None:
                raise DamagedBlock(text)
            report(text, True)
    except BaseException:
        volume.close()
        raise
    if replayed.records:
        view.committed = volume
        view.meta = replayed.meta
        view.meta.sizes = view
    return view
