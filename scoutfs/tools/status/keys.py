"""The shared keys in the output of `scoutfs status`: which members and local nodes hold each key.  Pure."""

import shlex
from typing import Any

from scoutfs.tools.json_output import json_id, json_name
from scoutfs.tools.status.report import StatusReport


def key_fields(report: StatusReport) -> list[dict[str, Any]]:
    """Return a JSON object for each key in use, which lists the slots and the local mounts that hold it."""
    return [
        {"id": id, "slots": slots, "mounts": [json_name("directory", directory) for directory in directories]}
        for id, (slots, directories) in _holders(report).items()
    ]


def keys_text(report: StatusReport) -> str:
    """Return one line that lists each key with the slots and local mounts that hold it, or "" if there are no keys."""
    return "; ".join(
        f"{id}: {', '.join([*(f'slot {slot}' for slot in slots), *directories])}"
        for id, (slots, directories) in _holders(report).items()
    )


def openness_text(report: StatusReport) -> str:
    """Return why cluster traffic is unprotected, and what to do; "" if it is protected or that is unknown."""
    volume = report.volume
    if volume is None or not volume.lacks_key or _holders(report):
        return ""
    text = "open to anybody who reaches the slots' ports"
    if not volume.admits_module:
        return f"{text}; the volume gets a key by itself once no host with version 0.4.0 has it mounted"
    command = shlex.join(["scoutfs", "change-kernel-hosts", "never", volume.path])
    return (
        f"{text}, so that the kernel module can join; to get a key, unmount the volume on all hosts and run: {command}"
    )


def _holders(report: StatusReport) -> dict[str, tuple[list[int], list[str]]]:
    found: dict[str, tuple[list[int], list[str]]] = {}
    volume = report.volume
    if volume is not None:
        for view in volume.quorum.slots:
            if view.block and view.may_be_running and view.rid in volume.quorum.roster.rids - volume.dead:
                for number in view.block.key_ids:
                    found.setdefault(json_id(number), ([], []))[0].append(view.slot)
    for mount in report.mounts:
        for id in mount.key_ids:
            found.setdefault(id, ([], []))[1].append(mount.directory)
    return found
