"""Seeded checker: programs write in every way on three separate hosts, while hosts, archivers and the target fail.

A fault strikes before or after a chosen request to the target, or some milliseconds later, which is during a change of
the volume.  Copies are collected at once.  Each file must read as its model on the local filesystem does, on the volume
and on one that is restored from the target.  Between the faults, one side is damaged while the other is intact.
"""

import contextlib
import json
import mmap
import os
import random
import re
import shutil
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from scoutfs.host import linux
from tests.budget import SEED, budget, only_soak
from tests.mounted.archive.servers import Exchange, Proxy, SeaweedFS, credentials, flipped
from tests.mounted.archive.site import CONSTANTS, MIB, Site, read
from tests.mounted.cluster import cluster_in, wait_until
from tests.mounted.hosts import Hosts

SECONDS = budget(180, 7200)
PORT, URL, FILES, SIZE_MAX = 9000, "s3://bucket/soak", 40, 4 * MIB
WAYS = "replace", "rewrite", "overwrite", "append", "direct", "map", "truncate", "fallocate", "punch", "link", "move"
FAULTS = "power off", "freeze", "kill archiver", "kill target", "drop"


def change(path: Path, way: str, seed: float) -> None:
    """Change a file durably; the same seed makes the same change."""
    dice, other = random.Random(seed), path.with_suffix(".new")
    offset, data = dice.randrange(SIZE_MAX // 2), dice.randbytes(dice.choice([1, 5000, SIZE_MAX // 2]))
    flags = {"append": os.O_APPEND, "direct": os.O_DIRECT, "rewrite": os.O_TRUNC}.get(way, 0)
    with open(os.open(other if way == "replace" else path, os.O_RDWR | os.O_CREAT | flags), "rb") as file:
        fd, size = file.fileno(), os.fstat(file.fileno()).st_size
        if way in ("replace", "rewrite"):
            assert os.write(fd, dice.randbytes(2 * offset)) == 2 * offset
        elif way in ("overwrite", "append"):
            assert size > SIZE_MAX or os.pwrite(fd, data, offset) == len(data)
        elif way == "direct":
            with mmap.mmap(-1, 65536) as aligned:
                aligned[:] = dice.randbytes(65536)
                assert os.pwrite(fd, aligned, offset & -4096) == 65536
        elif way == "map" and size:
            # in another process: a page fault here would stop the proxy, which the recall needs
            store = "import mmap, sys; m = mmap.mmap(0, 0); at = int(sys.argv[1]); m[at] ^= 255; m[at // 2] ^= 1"
            subprocess.run([sys.executable, "-ISc", store, str(offset % size)], stdin=fd, check=True)
        elif way == "truncate":
            os.ftruncate(fd, 2 * offset)
        elif way == "fallocate":
            os.posix_fallocate(fd, offset, len(data))
        elif way == "punch":
            linux.punch_hole(fd, offset, len(data))
        elif way in ("link", "move"):
            (os.link if way == "link" else os.rename)(path, other)
            path.unlink(missing_ok=True)
        if other.exists():
            other.rename(path)
        os.fsync(fd)


class Checker:
    def __init__(self, hosts: Hosts, stack: contextlib.ExitStack, size: str) -> None:
        self.hosts, self.dice, self.counts = hosts, random.Random(SEED), Counter[str]()
        self.server = stack.enter_context(contextlib.closing(SeaweedFS(hosts.directory / "s3")))
        slots = [word for slot, address in hosts.volume.slots.items() for word in ("-Q", f"{slot},{address}")]
        hosts.clusters[0].run("mkfs.scoutfs", "-Aff", "-d", size, *slots, *hosts[0].storage.devices)
        hosts.set_constants(CONSTANTS | {"scoutfs.archive.jobs.expiry.GRACE": 0, "scoutfs.archive.service.TICK": 1})
        hosts.start()
        self._serving = [stack.enter_context(contextlib.ExitStack()) for _ in hosts]
        self.proxies, self.services, self.roots = {}, {}, [hosts.mounts[host.nr].directory for host in hosts]
        for host in hosts:
            hosts.clusters[host.nr].environment |= credentials(hosts.directory)
            self._start_proxy(host.nr)
        self.model = hosts.directory / "model"
        self.model.mkdir()

    def init(self, *settings: str) -> None:
        self.run(0, "init", self.roots[0], URL, "--endpoint-url", self.proxies[0].url, "keep-deleted=0", *settings)

    def run(self, nr: int, *words: object, check: bool = True) -> subprocess.CompletedProcess[str]:
        return self.hosts.clusters[nr].run("scoutfs", "archive", *map(str, words), timeout=280, check=check)

    def start(self, nr: int, *words: object):
        cluster = self.hosts.clusters[nr]
        process = cluster.fork("scoutfs", "archive", *map(str, words), constants=cluster.constants)
        threading.Thread(target=self._keep_log, args=(nr, process.stderr), daemon=True).start()
        process.stderr = None
        return process

    def work(self, nrs: list[int], count: int) -> None:
        for _ in range(count):
            name, way, seed = f"f{self.dice.randrange(FILES)}", self.dice.choice(WAYS), self.dice.random()
            print(name, way, seed)
            for root in (self.roots[self.dice.choice(nrs)], self.model):
                change(root / name, way, seed)
            self.compare(self.roots[self.dice.choice(nrs)], [self.dice.choice(sorted(os.listdir(self.model)))])
            self.counts["changes"] += 1

    def compare(self, root: Path, names: list[str]) -> None:
        assert [name for name in names if read(root / name, 280) != (self.model / name).read_bytes()] == []

    def round(self) -> None:
        dice, victim, fault = self.dice, self.dice.randrange(3), self.dice.choice(FAULTS)
        steps, is_due, has_struck = iter(range(dice.randrange(40))), threading.Event(), threading.Event()
        delay, action = dice.choice([0, dice.random() / 20]), dice.choice(["copy", "release", "recall", "collect"])

        def at_step(exchange: Exchange) -> None:
            if next(steps, None) is None and not is_due.is_set():
                self.counts["faults at a request"] += 1
                is_due.set()
                has_struck.wait(0 if delay else 60)
            if fault == "drop" and is_due.is_set() and command.poll() is None:
                raise ConnectionError

        for nr in {0, 1, 2} - self.services.keys():
            self.services[nr] = self.start(nr, "serve", self.roots[nr])
        self.work([0, 1, 2], 8)
        print(f"{fault} of host {victim} during {action}")
        others = [nr for nr in range(3) if nr != victim]
        command = self.start(victim, action, self.roots[victim])
        with self.proxies[victim].failing(at_step):
            working = (pool := ThreadPoolExecutor()).submit(self.work, others, 5)
            pool.shutdown(wait=False)  # if it hangs, only the end of the hosts ends it
            is_due.wait(5)
            time.sleep(delay)
            heal = self._strike(fault, victim, command)
            has_struck.set()
            heal()
            working.result(600)
            command.communicate(280)
        self.counts[fault] += 1

    def _strike(self, fault: str, nr: int, command) -> Callable[[], object]:
        host, hosts = self.hosts[nr], self.hosts

        def reboot() -> None:
            host.boot()
            hosts.mount(nr, "wait=200")
            self._start_proxy(nr)

        if fault == "freeze":
            rid = hosts.mounts[nr].rid
            host.freeze()
            return partial(self.wake_late, nr, rid)
        if fault == "kill target":
            self.server.close()
            return self.server.start
        if fault == "power off":
            host.power_off()
        if fault != "drop":
            command.kill()
            self.services[nr].kill()
            self.services.pop(nr).communicate(60)
        return reboot if fault == "power off" else int

    def wake_late(self, nr: int, rid: str) -> None:
        """Let another host take over and collect, before a frozen one goes on."""
        mount, other = self.hosts.mounts[nr], (nr + 1) % 3
        for _ in range(2):
            self.run(other, "collect", self.roots[other], check=False)
        wait_until(lambda: rid in (fence.rid for fence in self.hosts.separate.fences()), "the fence", 200)
        self.hosts[nr].resume()
        wait_until(lambda: mount.has_rejoined(rid), "the rejoin", 200)

    def damages(self) -> list[Callable[[int], None]]:
        """Return the kinds of damage; each takes the host that deals with it."""
        return [self.rot, self.lose_pack, self.flip_pack, self.flip_catalog, self.throttle, self.falsify_times]

    def damage(self, kind: Callable[[int], None]) -> None:
        nr = self.dice.randrange(3)
        print(f"{kind.__name__} on host {nr}")
        kind(nr)
        self.counts[kind.__name__] += 1

    def rot(self, nr: int) -> None:
        """Flip a bit of online data under the same version.  The good copy must outlast two collections."""
        cluster, rotten = self.hosts.clusters[nr], self.hosts.directory / "rotten"

        def is_noticed() -> bool:
            # If a service marks the file during the comparison, verify asks to be run again.
            verified = self.run(nr, "verify", path, check=False)
            assert verified.returncode == 1
            assert re.search("it has different contents|it changed during", verified.stderr), verified.stderr
            return "it has different contents" in verified.stderr

        with self._pinned_file(nr) as path:
            rotten.write_bytes(flipped((self.model / path.name).read_bytes()))
            version = cluster.run("scoutfs", "get-attr-x", "-v", str(path)).stdout.strip()
            cluster.run("scoutfs", "stage", "-V", version, str(rotten), str(path))
            wait_until(is_noticed, "the conflict", 200)
            for action in ("copy", "collect", "collect"):
                self.run(nr, action, self.roots[nr], check=False)
            assert self._listed(nr, path)["state"] == "conflict"
            self.run(nr, "resolve", "--take", "copy", path)

    def lose_pack(self, nr: int) -> None:
        """Delete the pack of an online file, which a collection must notice."""
        with self._pinned_file(nr) as path:
            (name,) = self._listed(nr, path)["objects"]
            self.server.client.delete_object(Bucket="bucket", Key=f"soak/{name}")
            self.run(nr, "collect", self.roots[nr], check=False)
            self._copy_again(nr, path, name)

    def flip_pack(self, nr: int) -> None:
        """Flip a bit in the pack of an online file."""
        with self._pinned_file(nr) as path:
            (name,) = self._listed(nr, path)["objects"]
            self._flip(f"soak/{name}")
            self.run(nr, "verify", path, check=False)  # the scrub of a service may have been faster
            self._copy_again(nr, path, name)

    def flip_catalog(self, nr: int) -> None:
        """Flip a bit in an object of the catalog, which a full catalog must then replace."""
        listing = self.server.client.list_objects_v2(Bucket="bucket", Prefix="soak/catalog/")
        with contextlib.suppress(self.server.client.exceptions.NoSuchKey):  # a service has collected it
            self._flip(self.dice.choice(listing["Contents"])["Key"])
        collect = "collect", "--end-hold", self.roots[nr]  # there is one if the object's writer has just crashed
        wait_until(lambda: not self.run(nr, *collect, check=False).returncode, "a clean round", 200)

    def throttle(self, nr: int) -> None:
        """Answer each request for a pack with 503, which is no damage."""

        def slow_down(exchange: Exchange) -> None:
            if exchange.method == "GET" and "/packs/" in exchange.path:
                exchange.refuse(503, "SlowDown")

        with self._pinned_file(nr) as path:
            before = self._listed(nr, path)["objects"]
            with self.proxies[nr].failing(slow_down):
                assert self.run(nr, "verify", path, check=False).returncode == 1
                self.run(nr, "collect", self.roots[nr], check=False)
            after = self._listed(nr, path)
            assert (after["state"], after["objects"]) == ("copied", before)

    def falsify_times(self, nr: int) -> None:
        """Collect while the listings give each object a random year."""
        years = random.Random(self.dice.random())

        def falsify(exchange: Exchange) -> None:
            if exchange.status and "list-type" in exchange.path:
                stamp = rb"(?<=<LastModified>)[0-9]{4}-[0-9]{2}-[0-9]{2}"
                exchange.body = re.sub(stamp, lambda _: b"%d-01-01" % years.randrange(1980, 2100), exchange.body)

        with self.proxies[nr].failing(falsify):
            for _ in range(2):
                self.work([0, 1, 2], 2)
                self.run(nr, "collect", self.roots[nr], check=False)

    @contextlib.contextmanager
    def _pinned_file(self, nr: int) -> Iterator[Path]:
        """Yield an online file with a pack of its own; afterwards it must read right from its copy."""
        name = self.dice.choice(sorted(os.listdir(self.model)))
        path, data = self.roots[nr] / name, self.dice.randbytes(self.dice.randrange(100_000, SIZE_MAX))
        self.run(nr, "pin", path)
        self.run(nr, "copy", self.roots[nr])
        for each in (path, self.model / name):
            each.write_bytes(data)
        self.run(nr, "copy", path)
        yield path
        self.run(nr, "pin", "--remove", path)
        self.run(nr, "release", path)
        self.compare(self.roots[self.dice.randrange(3)], [name])

    def _copy_again(self, nr: int, path: Path, damaged: str) -> None:
        self.run(nr, "copy", path)
        assert damaged not in self._listed(nr, path)["objects"]

    def _listed(self, nr: int, path: Path) -> dict[str, Any]:
        return json.loads(self.run(nr, "ls", "--json", path).stdout)

    def _flip(self, key: str) -> None:
        data = self.server.client.get_object(Bucket="bucket", Key=key)["Body"].read()
        self.server.client.put_object(Bucket="bucket", Key=key, Body=flipped(data))

    def check_all(self) -> None:
        names = sorted(os.listdir(self.model))
        self.compare(self.roots[self.dice.randrange(3)], names)
        for action in ("copy", "collect", "verify"):
            self.run(0, action, self.roots[0])
        for cluster in cluster_in(self.hosts.directory / "restored"):
            new = Site(cluster)
            new.archive("restore", new.root, URL, "--endpoint-url", f"http://{self.server.address}")
            new.archive("recall", new.root)
            assert sorted(os.listdir(new.root)) == [".scoutfs-archive", *names]
            self.compare(new.root, names)
        shutil.rmtree(self.hosts.directory / "restored")
        assert "Traceback" not in (self.hosts.directory / "archive.log").read_text()
        self.counts["restores"] += 1
        print(dict(self.counts))

    def _start_proxy(self, nr: int) -> None:
        """Give a host its way to the server; each boot has a new network namespace."""
        self._serving[nr].close()
        with linux.network_namespace_of(str(self.hosts.mounts[nr].pids["mount"])):
            self.proxies[nr] = Proxy(self.server.address, PORT)
        self._serving[nr].enter_context(self.proxies[nr].serving())

    def _keep_log(self, nr: int, stream) -> None:
        with stream, (self.hosts.directory / "archive.log").open("a", buffering=1) as log:
            log.writelines(f"{time.strftime('%X')} {nr}: {line}" for line in stream)


@pytest.mark.slow
def test_an_archiver_that_wakes_after_its_successor_has_taken_over(hosts: Hosts):
    """It has copied the old contents, and is about to put them into the catalog and to record them."""

    def hold(exchange: Exchange) -> None:
        if exchange.method == "PUT" and "/catalog/" in exchange.path:
            reached.set()
            go.wait(280)

    reached, go = threading.Event(), threading.Event()
    with contextlib.ExitStack() as stack:
        stack.callback(go.set)
        checker = Checker(hosts, stack, "1G")
        checker.init()
        (checker.roots[0] / "file").write_bytes(b"old")
        checker.proxies[0].fault, rid = hold, hosts.mounts[0].rid
        stale = checker.start(0, "release", checker.roots[0])
        assert reached.wait(100)
        hosts[0].freeze()
        for root in (checker.roots[1], checker.model):
            (root / "file").write_bytes(b"new")
        checker.run(1, "release", checker.roots[1])
        checker.wake_late(0, rid)
        go.set()
        assert stale.wait(100) == 1
        checker.run(2, "recall", checker.roots[2])
        checker.check_all()


@only_soak
@pytest.mark.timeout(SECONDS + 1800)
def test_every_file_keeps_its_contents_under_random_faults(hosts: Hosts):
    with contextlib.ExitStack() as stack:
        checker, end = Checker(hosts, stack, "48M"), time.monotonic() + SECONDS
        checker.init("copy-after=3s", "release-min-size=0")
        while time.monotonic() < end:
            for kind in checker.dice.sample(checker.damages(), len(checker.damages())):
                checker.round()
                checker.damage(kind)
            checker.check_all()
        hosts.clusters[0].umount_all(list(hosts.mounts.values()))
        hosts.clusters[0].run("fsck.scoutfs", "-n", *map(str, hosts.images))
