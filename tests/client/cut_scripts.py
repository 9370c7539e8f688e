"""Scenarios for power cuts, and recordings of their writes together with the states that they went through."""

import random
import threading
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import pytest
import trio

from scoutfs.client.background import worker as background
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.format.net import Command
from scoutfs.format.superblock import VolumeOptions
from scoutfs.server.trees import get_log_trees
from scoutfs.server.trees.volume_options import ZONE_BLOCKS_MIN
from tests.client.cut_checks import History, Opened
from tests.client.file_trees import Action, Tree, found_tree
from tests.client.power_cuts import Flush, Write
from tests.memory import Image
from tests.memory_volume import snapshot
from tests.world.clients import add_client, logged_errors, resize
from tests.world.inside import Inside, Task
from tests.world.machine import Job, Machine
from tests.world.steps import AUTO, DEADLINE
from tests.world.storage import LATENCY
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulate

META_BLOCKS = 1 << 14
DATA_BLOCKS = 1 << 20
FIRST_BLOCKS = 1 << 18
"""Data blocks that two nodes get first, and so write to."""
ROOM_TO_GROW = 1 << 30
"""Bytes of each device that the volume does not use initially."""
POLL = 0.001
"""Seconds between polls: short enough for a fault to arrive in the middle of the work."""

Script = Callable[[World, "list[Worker]", int], None]
"""Scenario on a new volume with one member, which makes about the given number of steps with three workers."""


@dataclass
class Recording:
    """Log of the writes to the devices, and the histories that caused them."""

    base: dict[str, Image]
    log: list[Write | Flush]
    histories: list[History]


class Worker:
    """Tree with the nodes that change it, and its history."""

    def __init__(self, log: list[Write | Flush], tree: Tree) -> None:
        self.log = log
        self.tree = tree
        self.history = History(tree.name)
        self.done: dict[Inside, int] = {}
        """By node, the number of operations that had ended after its last one."""
        self._busy = threading.Lock()
        self._last: Inside | None = None
        self._nodes: dict[VolumeClient, Inside] = {}
        tree.between = self._between
        tree.run_on = self._run_on

    def step(self, node: Inside) -> None:
        """Run an operation; operations on one tree do not overlap."""
        with self._busy:
            self._nodes[node.files] = node
            if not self.tree.root:
                node.call(self._do, self.tree.begin, node.files)
            elif self._last is not None and node is not self._last:
                # Both nodes need the lock of the directory, so the other node must commit its changes here first.
                self._last.call(self._do, self.tree.chmod_root, self._last.files)
                node.call(self._do, self.tree.chmod_root, node.files)
            node.call(self._do, self.tree.step, node.files)
            self._last = node
            self.done[node] = len(self.history.ended)

    def forget(self, node: Inside) -> None:
        """Forget a node before it leaves: the others need not wait for its changes any more."""
        with self._busy:
            node.call(node.files.sync)
            node.call(self.tree.left, node.files)
            if self._last is node:
                self._last = None

    def do(self, node: Inside, operation: Callable[[VolumeClient], Awaitable[None]]) -> None:
        """Run a particular operation of a tree that only this node changes."""
        node.call(self._do, operation, node.files)
        self.done[node] = len(self.history.ended)

    async def sync(self, node: Inside, kind: str = "log") -> None:
        """Sync the node's changes of the tree, and add to the history what that guarantees.

        kind: "fsync" or "fdatasync" for an inode that was changed lately, "log" for a record of all changes
        """
        history = self.history
        count = self.done.get(node, 0)
        state = history.states[count]
        inos = state.contents.keys() if kind == "fdatasync" else {fields[0] for fields in state.shape} - {"rule"}
        if kind == "log" or not inos:
            if not await node.files.intent_log.sync():
                await node.files.sync()
        else:
            changes = sorted((history.last_change(ino, count), ino) for ino in inos)
            last_change, ino = self.tree.random.choice(changes[-2:])
            if kind == "fsync":
                count = last_change
                await node.files.fsync(ino)
            else:
                count = history.first_with_size(ino, count)  # `test_versions.py` checks data that was overwritten
                await node.files.sync_data(ino)
        history.synced.append((len(self.log), count))

    async def _do(self, operation: Callable[[VolumeClient], Awaitable[None]], files: VolumeClient) -> None:
        self.history.begun.append(len(self.log))
        await operation(files)
        self._has_ended()

    async def _run_on(self, files: VolumeClient, action: Action) -> None:
        task = self._nodes[files].start(action, files)
        while not task.has_ended:
            await trio.sleep(POLL)
        task.result()

    def _has_ended(self) -> None:
        self.history.ended.append(len(self.log))
        self.history.states.append(self.tree.state())

    def _between(self) -> None:
        """Record the end of one step of an operation and the start of the next."""
        self._has_ended()
        self.history.begun.append(len(self.log))


def one_node(world: World, workers: list[Worker], steps: int) -> None:
    """Work on one client."""
    mount_leader(world)
    host = add_client(world)
    host.run(_work, host.inside, workers[0], workers[0], steps)


def two_nodes(world: World, workers: list[Worker], steps: int) -> None:
    """Work on two clients."""
    for job in _start_on_two_clients(world, workers, steps):
        job.result()


def on_the_leader(world: World, workers: list[Worker], steps: int) -> None:
    """Work on the leader and on a client, with a crash of the server but not of its node."""
    [leader] = world.hosts
    leader.mount(AUTO)
    jobs = _start_on([leader, add_client(world)], workers, steps)
    _crash_server_after(world, workers, steps // 2)
    for job in jobs:
        job.result()


def another_server(world: World, workers: list[Worker], steps: int) -> None:
    """Work on two clients, with two crashes of the server."""
    jobs = _start_on_two_clients(world, workers, steps)
    for fraction in (3, 2):
        _crash_server_after(world, workers, steps // fraction)
    for job in jobs:
        job.result()


def administered(world: World, workers: list[Worker], steps: int) -> None:
    """Work on two clients, while others join and leave, the volume grows, and its data is divided into zones."""
    jobs = _start_on_two_clients(world, workers, steps)
    for number in range(4):
        _await_operations(world, workers, steps * number // 5)
        host = add_client(world)
        guest = host.inside
        for worker in workers * 2:
            worker.step(guest)
        volume = world.volume().read_super()
        resize(host, volume.total_meta_blocks + 100, volume.total_data_blocks + 10_000)
        command = (Command.SET_VOLOPT, Command.CLEAR_VOLOPT)[number % 2]
        options = {"set_bits": 1, "data_alloc_zone_blocks": ZONE_BLOCKS_MIN, "future_expansion": [0] * 63}
        guest.call(guest.client.ask, command, VolumeOptions.build(options))
        for worker in workers:
            worker.forget(guest)
        host.unmount()
    for job in jobs:
        job.result()


def mount_leader(world: World) -> None:
    """Mount the only member read-only, so that only the clients change files."""
    world.hosts[0].mount(f"ro,{AUTO}")


def _start_on_two_clients(world: World, workers: list[Worker], steps: int) -> list[Job[None]]:
    mount_leader(world)
    return _start_on([add_client(world), add_client(world)], workers, steps)


def _start_on(hosts: list[Machine], workers: list[Worker], steps: int) -> list[Job[None]]:
    """Start work on two hosts: each has its own tree, and both change a third one."""
    *own, shared = workers
    return [host.start(_work, host.inside, worker, shared, steps // 2) for host, worker in zip(hosts, own)]


def _crash_server_after(world: World, workers: list[Worker], count: int) -> None:
    """Kill the member process when `count` operations have ended, and wait until the next server is ready."""
    leader = world.hosts[0]
    _await_operations(world, workers, count)
    crashed = leader.server
    leader.kill("scoutfs-member")
    world.wait_until(lambda: leader.server is not crashed and leader.server.service, "the next server", interval=POLL)


def _await_operations(world: World, workers: list[Worker], count: int) -> None:
    def have_ended() -> bool:
        return sum(len(worker.history.ended) for worker in workers) >= count

    world.wait_until(have_ended, f"{count} operations", DEADLINE, interval=POLL)


def _work(calls: SystemCalls, node: Inside, own: Worker, shared: Worker, steps: int) -> None:
    """Run operations and syncs.  With intent logs, whatever forces a commit is rare, so that records accumulate."""

    async def sync() -> None:
        done = {worker: worker.done.get(node, 0) for worker in (own, shared)}
        await node.files.sync()
        for worker, count in done.items():
            worker.history.synced.append((len(worker.log), count))

    rng = own.tree.random
    has_intent_log = node.node.resources.prepared.volume.has_intent_log
    tasks: list[Task[None]] = []
    for _ in range(steps):
        worker = shared if rng.random() < (0.15 if has_intent_log else 0.3) else own
        worker.step(node)
        if has_intent_log:
            tasks += _start_syncs(node, worker, rng)
        if rng.random() < (0.02 if has_intent_log else 0.25):
            node.call(sync)
        if rng.random() < (0.01 if has_intent_log else 0.08):
            node.call(node.files.trim, 0, FIRST_BLOCKS, 0)
    for task in tasks:
        task.result()


def _start_syncs(node: Inside, worker: Worker, rng: random.Random) -> list[Task[None]]:
    """Start a write-back and a sync at random, and return them; the next operations may overtake their writes."""
    tasks = []
    if rng.random() < 0.3:
        tasks.append(node.start(node.files.dirty_data.write_back))
    if rng.random() < 0.8:
        tasks.append(node.start(worker.sync, node, rng.choice(("fsync", "fsync", "fdatasync", "log"))))
    node.call(trio.sleep, rng.choice((0, 0, 0.5, 1, 2, 6)) * LATENCY)
    return tasks


def record(
    script: Script,
    seed: int,
    steps: int,
    kind: type[Tree],
    *,
    has_intent_log: bool = False,
    meta_blocks: int = META_BLOCKS,
    data_blocks: int = DATA_BLOCKS,
) -> Recording:
    """Run a script on a new volume, and return its log."""

    def scenario(world: World) -> Recording:
        world.has_intent_log = has_intent_log
        world.create(1, meta_blocks=meta_blocks, data_blocks=data_blocks)
        for image in world.storage.images.values():
            image.size += ROOM_TO_GROW
        base = world.storage.copy_volume()
        log = world.storage.start_log()
        workers = [Worker(log, kind(name, seed + number)) for number, name in enumerate((b"a", b"b", b"s"))]
        script(world, workers, steps)
        assert logged_errors(world) == []
        return Recording(base, log, [worker.history for worker in workers])

    run = simulate(scenario, seed)
    assert not run.failure, run.report()
    return run.value


def work_eagerly(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run log merges, compactions and orphan scans continuously."""
    monkeypatch.setattr(get_log_trees, "LEVELS_OF_LARGE_TREE", 0)
    monkeypatch.setattr(background, "MERGE_INTERVAL", 0.01)
    monkeypatch.setattr(background.Background, "_compact_delay", lambda self: 0.02)
    monkeypatch.setattr(background.Background, "_scan_delay", lambda self: 0.02)


def assert_usable(after: Opened, seed: int, kind: type[Tree]) -> None:
    """Assert that a recovered volume can be mounted and changed again."""

    def scenario(world: World) -> None:
        world.storage.load_volume(after.images)
        host = world.add_host()
        host.mount(AUTO)
        node = host.inside
        trees = [kind.of(name, seed, found.root, found.state) for name, found in after.found.items() if found.root]
        for tree in trees:
            node.call(tree.grow, node.files)
            for _ in range(5):
                node.call(tree.step, node.files)
        node.call(node.files.sync)
        volume = world.volume()
        for tree in trees:
            assert found_tree(volume, snapshot(volume), tree.name).state == tree.state()
        assert logged_errors(world) == []
        world.check()

    # Another seed gives the node another rid than those of the recording.
    run = simulate(scenario, seed + 1_000_000)
    assert not run.failure, run.report()
