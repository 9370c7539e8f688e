"""Listings on one mount while others change the directories, whose mtimes never change."""

import os
import random
import time
from functools import partial

from tests.budget import budget, soak
from tests.mounted.cluster import Cluster, at_once

SECONDS = budget(1.5, 4.0)
# a busy machine may need longer for this many listings on each mount
LISTINGS = 10
DEADLINE = 60.0
DIRECTORIES = ("a", "b")


@soak
def test_every_listing_has_exactly_the_existing_entries(cluster: Cluster):
    volume = cluster.volume(3, loop=False)
    mounts = [cluster.mount(volume, slot, "quorum_heartbeat_timeout_ms=2000") for slot in range(3)]
    for name in DIRECTORIES:
        os.mkdir(mounts[0].directory / name)
    seed = random.getrandbits(32)
    print(f"seed {seed}")
    began = time.monotonic()
    # path -> True if it exists, None during a change
    there: dict[str, bool | None] = {}
    listings = [0] * len(mounts)

    def goes_on() -> bool:
        return time.monotonic() < began + (SECONDS if min(listings) > LISTINGS else DEADLINE)

    def change(slot: int) -> None:
        chance, top = random.Random(f"{seed} {slot}"), mounts[slot].directory
        paths: list[str] = []
        while goes_on():
            if paths and chance.random() < 0.4:
                path = paths.pop(chance.randrange(len(paths)))
                there[path] = None
                os.unlink(top / path)
                there[path] = False
            else:
                path = f"{chance.choice(DIRECTORIES)}/{slot}-{len(there)}"
                there[path] = None
                (top / path).touch()
                there[path] = True
                paths.append(path)
            # like programs that copy trees; the kernel must not use its old listing then
            os.utime(top / path[0], ns=(0, 0))

    def compare(slot: int) -> None:
        while goes_on():
            for name in DIRECTORIES:
                before = there.copy()
                found = {f"{name}/{entry}" for entry in os.listdir(mounts[slot].directory / name)}
                after = there.copy()
                certain = {path for path, is_there in before.items() if path[0] == name and after[path] == is_there}
                assert {path for path in certain if before[path]} <= found
                assert not {path for path in certain if before[path] is False} & found
                listings[slot] += 1

    at_once(*(partial(change, slot) for slot in (0, 1)), *(partial(compare, slot) for slot in range(3)))
    assert min(listings) > LISTINGS
    cluster.umount_all(mounts)
