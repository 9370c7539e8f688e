"""Filesystems that benchmarks compare side by side: a follower and ext4, on the same kind of device."""

import contextlib
import json
import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from comparison import DATA_SIZE, acting_as, allocate, give_to_user, mount_follower, mount_leader, new_volume

from tests.mounted.cluster import Cluster, Mount, Volume

META_SIZE = 160 << 30
"""Size in bytes of a sparse metadata device."""

Attach = Callable[[Cluster, Path], str]
"""Function that returns the path of a device for an image."""
Rates = dict[str, dict[str, list[float]]]
"""Results of the rounds, by work and system."""


def data_device(cluster: Cluster, attach: Attach, size: int) -> str:
    """Return a device of `size` bytes, all of them allocated."""
    device = attach(cluster, cluster.image("data.img", size))
    allocate(device, size)
    return device


@contextlib.contextmanager
def ext4(cluster: Cluster, attach: Attach, size: int = DATA_SIZE) -> Iterator[Path]:
    """Mount a new ext4 filesystem, and yield its root directory, which belongs to the user."""
    device = data_device(cluster, attach, size)
    directory = cluster.directory / "m"
    directory.mkdir()
    cluster.run("mkfs.ext4", "-qF", "-E", "nodiscard,lazy_itable_init=0,lazy_journal_init=0", device)
    cluster.run("mount", device, str(directory))
    try:
        yield give_to_user(directory)
    finally:
        cluster.run("umount", str(directory))


def use_checkout(cluster: Cluster, checkout: Path) -> None:
    """Make a cluster run the commands of another built checkout."""
    cluster.prefix = ["env", f"PATH={checkout.resolve()}/.venv/bin:{os.environ['PATH']}"]


def volume_on(cluster: Cluster, attach: Attach, *options: str, size: int = DATA_SIZE) -> Volume:
    """Make a volume on two new devices; `options` go to mkfs.scoutfs."""
    meta = attach(cluster, cluster.image("meta.img", META_SIZE))
    return new_volume(cluster, meta, data_device(cluster, attach, size), *options)


def mounted(
    cluster: Cluster, attach: Attach, *options: str, size: int = DATA_SIZE, follower_options: Sequence[str] = ()
) -> Mount:
    """Mount a new volume on two nodes, and return the follower; `options` go to mkfs.scoutfs."""
    volume = volume_on(cluster, attach, *options, size=size)
    mount_leader(cluster, volume)
    return mount_follower(cluster, volume, *follower_options)


def sync_counts(mount: Mount) -> Counter[str]:
    """Return the numbers of commits and of intent log records that a node has written."""
    with acting_as(0):
        commits = json.loads(mount.read("metrics"))["commits"]
    return Counter(commits=commits["count"], records=commits["intent_log_records"])


def by_turns(job: Callable[[Path], dict[str, float]], systems: dict[str, Path], rounds: int, rates: Rates) -> None:
    """Run a job in the directory of each system, reversing the order in each round; add its results to `rates`."""
    for number in range(rounds):
        for system, directory in list(systems.items())[:: -1 if number % 2 else 1]:
            for work, value in job(directory).items():
                rates.setdefault(work, {}).setdefault(system, []).append(value)
