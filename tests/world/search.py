"""Search for broken guarantees: random programs meet random faults and a random administrator."""

import contextlib
import errno
import itertools
import math
import os
from collections import Counter
from collections.abc import Callable
from functools import partial

from scoutfs.client.connection.discovery import has_left
from scoutfs.fencing.leases import LENGTH
from scoutfs.format import ioctl as abi
from scoutfs.format.quorum import QuorumConfig, SlotAddress
from scoutfs.member.orders import Order, Verb
from scoutfs.metadata.btree import tree_of
from scoutfs.metadata.mounts import node_addresses
from scoutfs.mount.kernel_cache import inodes
from tests.mount.requests import Failed
from tests.world.commands import start_repair
from tests.world.delays import Delays, TimedCalls
from tests.world.libc import replace_helper_processes
from tests.world.machine import Job, Machine, NodeHistory
from tests.world.model import Model
from tests.world.programs import Program, create_files
from tests.world.storage import DATA, HANGS, META
from tests.world.system_calls import SystemCalls
from tests.world.world import PORT, World

DURATION = 90.0
"""Virtual seconds for which faults are injected."""
STATE_TIMEOUT = 10.0
"""Seconds in which `df` and `.scoutfs` have to answer."""
FENCE_TIME = 20.0
"""Seconds after which a node without a network has been fenced, if the others have a majority."""
LONGEST_FAULT = 40.0
"""Seconds for which a fault lasts at most, unless it lasts forever."""
PROGRAMS = 2
"""Number of programs on each mount that is not idle."""
DEFAULT_EVICT_TIMEOUT = 30
"""Seconds, as in mount.scoutfs(8)."""


class Search:
    """One run.  The seed of the world decides the cluster, the load, and which faults are frequent.

    has_lasting_fault: after a few other faults, one host gets a fault that ends only when the others have proved
        that they do not wait for its end
    """

    uses_reservations = True
    has_file_locks = True
    meta_blocks = 1 << 17

    def __init__(self, world: World, *, has_lasting_fault: bool = False) -> None:
        self.world = world
        self.random = world.scheduler.random
        self.model = Model(world)
        self.injected = Counter[str]()
        self._serials = itertools.count(1)
        self._is_running = True
        self._jobs: list[Job] = []
        self._heal_at: dict[Machine, float] = {}
        self._heals_after_fence: dict[Machine, NodeHistory] = {}
        """By host, the node whose fence ends the host's fault early."""
        self._has_lasting_fault = has_lasting_fault
        self._incurable: set[Machine] = set()
        """Hosts whose faults do not end."""
        self._orders: list[Job] = []
        self._repaired_at = -math.inf
        """Latest time at which a repair was running."""
        self._has_programs: set[object] = set()
        """Mount commands whose programs were started."""
        self._pause = self.random.choice((0.2, 0.5, 2.0))
        self._fence_rate = self.random.choice((0.0, 0.3, 0.8))
        """Fraction of the faults that last until their node is fenced."""
        self._slow_rate = self.random.choice((0.0, 0.7))
        """Fraction of the faults that coincide with a slow write of the same host."""
        self._leader_rate = self.random.choice((0.0, 0.5, 0.8))
        """Fraction of the events that are aimed at the leader, rather than at any host."""
        world.scheduler.stall_rate = self.random.choice((0.0, 0.001, 0.02))
        if self.random.random() < 0.5:
            # Otherwise the programs keep their few locks contended, and Linux caches hardly any dentry.
            inodes.CONTENDED = 1.0
        world.storage.latency *= self.random.choice((1, 1, 10))
        evict_timeout = self.random.choice((9, 15))
        world.options += f",evict_timeout_ms={evict_timeout * 1000}"
        if has_lasting_fault and world.scheduler.seed % 4 == 0:
            # The documents state their times for the default options.
            world.options = ""
            evict_timeout = DEFAULT_EVICT_TIMEOUT
        self.delays = Delays(world, evict_timeout)
        members = self.random.choice((2, 3, 3, 3) if has_lasting_fault else (1, 2, 2, 3, 3, 3))
        clients = int(members == 1 or self.random.random() < (0.8 if has_lasting_fault else 0.5))
        self.hosts = world.start(members, clients, meta_blocks=self.meta_blocks, can_fence=self.uses_reservations)
        for host in self.hosts:
            host.adapter.aio_refusal_rate = self.random.choice((0.0, 0.0, 0.1, 1.0))
        self.hosts[0].run(create_files)
        self._read_only_host = world.add_host() if self.random.random() < 0.2 else None
        self._spare_host = world.add_host()
        """Host on which the administrator makes mistakes."""
        if self._read_only_host is not None:
            self.hosts.append(self._read_only_host)
        self._idle_hosts: list[Machine] = []
        """Hosts without programs, whose calls would reveal a sick device."""
        self._keeps_locks = self.has_file_locks and self.random.random() < (0.5 if has_lasting_fault else 0.1)
        if has_lasting_fault:
            self._pause = self.random.choice((0.5, 2.0))
            self._idle_hosts = self.hosts[: self.random.choice((0, 1, 1, len(self.hosts) - 1))]

    def run(self, duration: float = DURATION) -> Counter[str]:
        """Inject faults, then end them, and check the result; return the numbers of faults and commands by kind."""
        if self._has_lasting_fault:
            if self.random.random() < 0.4:
                self._tend_for(2.0)
                self._inject(self.fault_isolate_until_fenced, self._choose_host())
            else:
                self._inject_events(self.random.choice((0.0, 0.0, 10.0)))
            self._inject_lasting_fault()
        else:
            self._inject_events(duration)
        self.finish()
        return self.injected

    def _inject_events(self, duration: float) -> None:
        events = self._choose_events()
        weights = [self.random.random() ** 3 for _ in events]
        # Most other faults end without a fence, which leaves rejoining untested.
        weights[events.index(self.fault_isolate_until_fenced)] += sum(weights) * self.random.choice((0.0, 0.3, 1.0))
        interval = self.random.choice((1.0, 2.0, 5.0))
        # If most hosts have a fault most of the time, no node is ever fenced or rejoins.
        overlap = self.random.choice((1, 1, 2, len(self.hosts) + 1))
        end = self.world.now + duration
        next_event = self.world.now + 1.0
        while self.world.now < end:
            self.tend_hosts()
            if self.world.now >= next_event:
                [event] = self.random.choices(events, weights)
                host = self._choose_host()
                if host.is_on and len(self._heal_at) < overlap:
                    if event.__name__.startswith("fault_") and self.random.random() < self._slow_rate:
                        self._delay_command(host, "write")
                        self.world.sleep(2.0 * self.random.random())
                    self._inject(event, host)
                next_event = self.world.now + self.random.expovariate(1 / interval)
            self.world.sleep(min(0.5, max(0.0, next_event - self.world.now)))

    def _inject_lasting_fault(self) -> None:
        """Break one host for good, let others leave and join, and wait until each of their calls has returned."""
        self._tend_while(lambda: bool(self._heal_at))
        if self.random.random() < 0.2:
            self._inject(self.fault_full_device, self._choose_host())
        self._tend_for(self.random.uniform(1.0, 8.0))
        self._leader_rate = 0.5
        host = self._choose_host()
        faults = [self.fault_cut, self.fault_pause, self.fault_freeze, self.fault_power_off, self.fault_large_packets]
        faults += [self.fault_storage_hangs, self.fault_storage_fails]
        host.note("the next fault lasts forever")
        self._incurable.add(host)
        self._inject(self.random.choice(faults) if self.random.random() < 0.3 else self.fault_one_device, host)
        for _ in range(self.random.randint(0, 2)):
            self._tend_for(self.random.uniform(0.0, 5.0))
            dispensable = [each for each in self.hosts if self.delays.has_majority_without({host, each})]
            if others := [each for each in dispensable if each is not host]:
                self._inject(self.admin_unmount, self.random.choice(others))
        for _ in range(2):
            self._tend_for(5.0)
            self._await_current_calls()

    def _await_current_calls(self) -> None:
        """Wait until each call in progress has returned, or has an excuse."""
        waits = list(self.delays.waits)
        self._tend_for(1.0)
        self._tend_while(lambda: any(wait in self.delays.waits and wait.counts for wait in waits))

    def _inject(self, event: Callable[[Machine], None], host: Machine) -> None:
        self.injected[event.__name__] += 1
        event(host)
        self.ask_for_state(self.random.choice(self.hosts))

    def _tend_for(self, seconds: float) -> None:
        end = self.world.now + seconds
        self._tend_while(lambda: self.world.now < end)

    def _tend_while(self, condition: Callable[[], bool]) -> None:
        def is_over() -> bool:
            self.tend_hosts()
            return not condition()

        self.world.wait_until(is_over, "the next phase of the search", interval=0.5)

    def sick_hosts(self) -> set[Machine]:
        """Return the hosts to which no bound applies, and which do not count towards a majority."""
        return {host for host in self.hosts if host.has_fault or host.has_network_fault or host.adapter.has_fault}

    def are_delays_bounded(self) -> bool:
        """Return False while the administrator interferes with the cluster."""
        return all(job.has_ended for job in self._orders) and not self._spare_host.has_process("scoutfs fsck")

    def events(self) -> list[Callable[[Machine], None]]:
        """Return the faults and commands that the run may use."""
        return [getattr(self, name) for name in dir(self) if name.startswith(("fault_", "admin_"))]

    def tend_hosts(self) -> None:
        """End the faults that are due, mount again where a mount has ended, and start programs on new mounts."""
        self.model.judge_failures()
        self.delays.judge(self.sick_hosts(), is_promised=self.are_delays_bounded())
        if self._spare_host.has_process("scoutfs fsck"):
            self._repaired_at = self.world.now
        for host in self.hosts:
            self._watch_fenced_node(host)
            if host in self._incurable:
                continue
            if host in self._heals_after_fence and self._heals_after_fence[host].may_have_lost_changes:
                del self._heals_after_fence[host]
                self._heal_at[host] = min(self._heal_at[host], self.world.now + 6.0 * self.random.random())
            if self._heal_at.get(host, self.world.now + 1) <= self.world.now:
                del self._heal_at[host]
                self._heals_after_fence.pop(host, None)
                self.world.network.broken -= {link for link in self.world.network.broken if host.address in link}
                self.world.network.loss_rate = 0.0
                host.heal()
            if host in self._heal_at:
                continue
            if not host.has_mount:
                host.start_mount("ro" if host is self._read_only_host else "quorum_slot_nr=auto")
                self._jobs.append(Job(host.new_process("mount"), partial(self._await_mount, host)))
            elif host.can_answer and self._is_running and host.command not in self._has_programs:
                self._has_programs.add(host.command)
                self._start_programs(host)
            elif host.can_answer and not host.has_process("scoutfs-restart") and host.node.fails_since > self.world.now:
                host.kill()  # its log asks for a new mount
                self.delays.failed(host)
            elif host.can_answer and host.node.needs_new_mount:
                host.start_unmount(force=True)
                self.delays.failed(host)
        for line in self.world.take_new_lines():
            assert "internal error" not in line, line

    def ask_for_state(self, host: Machine) -> None:
        """Check that `df` and `.scoutfs` answer, whatever the state of the cluster."""

        def df(calls: SystemCalls) -> None:
            started = self.world.now
            calls.statfs()
            calls.read_file(".scoutfs/waiting")
            is_excused = host.resumed_at > started or host.node is None or host.node.fails_since < self.world.now
            assert is_excused or self.world.now - started < STATE_TIMEOUT, f"df has blocked on {host}"

        if host.can_answer and not host.adapter.is_hung and HANGS not in host.adapter.sick.values():
            self._start(host, df)

    def finish(self) -> None:
        """End all faults.  The cluster must heal by itself, and have everything that was synced."""
        world = self.world
        world.note("all faults end")
        self._is_running = False
        self._incurable.clear()
        self._heal_at = dict.fromkeys(self._heal_at, 0.0)
        for host in self.hosts:
            host.adapter.clear_delays()

        def has_healed() -> bool:
            self.tend_hosts()
            is_staying = all(host.can_answer and host.node.fails_since > world.now for host in self.hosts)
            is_idle = all(job.has_ended for job in self._jobs)
            return is_staying and is_idle and self._are_lost_nodes_reclaimed() and all(map(self._is_usable, self.hosts))

        world.wait_until(has_healed, "the cluster to heal", 600.0)
        world.sleep(2.0)
        world.wait_until(has_healed, "the cluster to stay healthy")
        for host in self.hosts:
            host.run(lambda calls, host=host: self._program(calls, host).read_everything())
            assert "damage" not in host.control("errors"), f"{host}: {host.control('errors')}"
        for host in self.hosts:
            host.start_unmount()
        world.wait_until(lambda: not any(host.has_mount for host in world.hosts), "the unmounts")
        self.model.judge_failures()
        world.check()

    def _choose_events(self) -> list[Callable[[Machine], None]]:
        """Return the events of this run, which may lack all crashes or all commands.

        A crash ends the programs of its host with their open files and locks, so it hides the faults of rejoining.
        """
        events = self.events()
        if self.random.random() < 0.5:
            crashes = (self.fault_power_off, self.fault_blackout, self.fault_kill)
            events = [event for event in events if event not in crashes]
        if self.random.random() < 0.4:
            events = [event for event in events if not event.__name__.startswith("admin_")]
        return events

    def _choose_host(self) -> Machine:
        running = [host for host in self.hosts if host.can_answer]
        leaders = [host for host in running if host.inside.client.has_own_server]
        is_aimed = self.random.random() < self._leader_rate
        return self.random.choice(leaders if leaders and is_aimed else self.hosts)

    def _watch_fenced_node(self, host: Machine) -> None:
        """Record when a fenced node that still exists is reclaimed, and judge its lease."""
        node = host.node
        if node is None or node.is_dead or not node.has_connected or not node.may_have_lost_changes:
            return
        self.model.judge_lease(node)
        # A repair that was assured that no node is running removes their records without waiting for their leases.
        if self.uses_reservations and self.world.now < self._repaired_at + LENGTH:
            return
        if node.reclaimed_at == math.inf and has_left(self.world.volume(), node.rid):
            node.reclaimed_at = self.world.now

    def _are_lost_nodes_reclaimed(self) -> bool:
        """Return True if the volume records only the current nodes of the hosts."""
        volume = self.world.volume()
        recorded = node_addresses(tree_of(volume, volume.read_super().raw.mounted_clients))
        return recorded.keys() <= {host.inside.client.rid for host in self.hosts}

    @staticmethod
    def _is_usable(host: Machine) -> bool:
        with contextlib.suppress(Failed):
            return host.is_usable
        return False

    def _await_mount(self, host: Machine) -> None:
        """Judge the time until a host has a mount, however many attempts that takes."""
        with self.delays.waiting(host, "mount"):
            while not host.command.is_ready:
                self.world.sleep(0.5)

    def _start_programs(self, host: Machine) -> None:
        def work(calls: SystemCalls) -> None:
            self._program(calls, host).run(lambda: self._is_running, self._pause, locks=self.has_file_locks)

        def keep_lock(calls: SystemCalls) -> None:
            self._program(calls, host).keep_lock(lambda: self._is_running)

        def prepare(calls: SystemCalls) -> None:
            calls.mount.opens_handles = self.random.random() < 0.8
            TimedCalls(calls, host, self.delays).mount_on("b")

        self._start(host, prepare)
        if self._keeps_locks:
            self._start(host, keep_lock)
        if host not in self._idle_hosts:
            for _ in range(PROGRAMS):
                self._start(host, work)

    def _program(self, calls: SystemCalls, host: Machine) -> Program:
        return Program(TimedCalls(calls, host, self.delays), host, self.model, self._serials)

    def _start(self, host: Machine, program: Callable[..., object], *arguments: object) -> None:
        """Start a program that has to end some time, but may fail."""
        self._jobs.append(host.start(program, *arguments))

    def _lasts(self, host: Machine) -> None:
        """Schedule the end of a fault: before the heartbeat timeout, around the fence, or long after it."""
        if self.random.random() < self._fence_rate:
            self._lasts_until_fenced(host)
            return
        seconds = self.random.choice((1.0, 5.0, 15.0, LONGEST_FAULT)) * self.random.random()
        self._heal_at[host] = self.world.now + seconds

    def _lasts_until_fenced(self, host: Machine) -> None:
        """Schedule the end of a fault for shortly after the fence, or for `FENCE_TIME` if there is none."""
        self._heal_at[host] = self.world.now + FENCE_TIME
        if host.node is not None:
            self._heals_after_fence[host] = host.node

    # -- faults --------------------------------------------------------------------------------------------------------

    def fault_cut(self, host: Machine) -> None:
        host.cut()
        self._lasts(host)

    def fault_isolate_until_fenced(self, host: Machine) -> None:
        """Cut off or freeze a host for long enough to be fenced, preferably the one that holds the file lock."""
        holders = [holder.node.machine for holder in self.model.lock_holders if holder.node.machine.is_on]
        host = self.random.choice([host, *holders, *holders])
        self.random.choice((host.cut, host.freeze))()
        self._lasts_until_fenced(host)

    def fault_one_way_link(self, host: Machine) -> None:
        other = self.random.choice([other for other in self.hosts if other is not host])
        host.note(f"its packets to {other} are dropped")
        self.world.network.broken.add((host.address, other.address))
        self._lasts(host)

    def fault_lost_datagrams(self, host: Machine) -> None:
        self.world.note("half of all datagrams are lost")
        self.world.network.loss_rate = 0.5
        self._lasts(host)

    def fault_large_packets(self, host: Machine) -> None:
        host.drop_large_packets()
        self._lasts(host)

    def fault_pause(self, host: Machine) -> None:
        host.pause()
        self._lasts(host)

    def fault_freeze(self, host: Machine) -> None:
        host.freeze()
        self._lasts(host)

    def fault_power_off(self, host: Machine) -> None:
        host.power_off()
        self.delays.failed(host)
        self._lasts(host)

    def fault_blackout(self, host: Machine) -> None:
        for each in self.hosts:
            each.power_off()
            self.delays.failed(each)
            self._heal_at[each] = self.world.now + 5.0 * self.random.random()
        self.world.note("the storage loses its cache")
        self.world.storage.lose_cache()

    def fault_kill(self, host: Machine) -> None:
        host.kill(self.random.choice(("mount.scoutfs", "scoutfs-member", "scoutfs-member", "scoutfs-restart")))
        self.delays.failed(host)

    def fault_storage_hangs(self, host: Machine) -> None:
        host.hang_storage()
        self._lasts(host)

    def fault_storage_fails(self, host: Machine) -> None:
        host.fail_storage()
        self._lasts(host)

    def fault_one_device(self, host: Machine) -> None:
        kinds = self.random.choice((["read"], ["write"], ["read", "write", "reservation"]))
        host.break_device(self.random.choice((META, DATA)), kinds, self.random.choice((HANGS, errno.EIO)))
        self._lasts(host)

    def fault_slow_command(self, host: Machine) -> None:
        self._delay_command(host, self.random.choice(("read", "write")))

    def _delay_command(self, host: Machine, kind: str) -> None:
        device = self.random.choice((META, DATA))
        for process in self.random.sample(("mount.scoutfs", "scoutfs-member"), self.random.randint(1, 2)):
            seconds = LONGEST_FAULT * self.random.random()
            host.note(f"the next {kind} of {device} by {process} takes {seconds:.1f} s")
            host.adapter.delay_next(kind, device, seconds, process)

    def fault_full_device(self, host: Machine) -> None:
        self._start_filling(host, "fill_data_device")

    def _start_filling(self, host: Machine, action: str) -> None:
        def fill(calls: SystemCalls) -> None:
            host.note(f"a program runs {action}")
            program = self._program(calls, host)
            program.attempt(getattr(program, action))

        if host.can_answer and not host.node.is_read_only:
            self._start(host, fill)

    def fault_memory_pressure(self, host: Machine) -> None:
        if host.linux is not None:
            host.note("memory pressure")
            host.linux.drop_unused()

    # -- the administrator ---------------------------------------------------------------------------------------------

    def admin_unmount(self, host: Machine) -> None:
        if host.can_answer:
            is_forced = self.random.random() < 0.3
            host.start_unmount(force=is_forced)
            if is_forced:
                self.delays.failed(host)

    def admin_change_members(self, host: Machine) -> None:
        """Give a host a slot, or take its slot away."""
        config = self.world.volume().quorum_config
        changed = self.random.choice([each for each in self.hosts if each is not self._read_only_host])
        slots = dict(config.slots)
        if slots.pop(changed.nr, None) is None:
            slots[changed.nr] = SlotAddress(changed.address, PORT)
        if slots:
            self._order(host, Order(Verb.SLOTS, config=QuorumConfig(config.version, slots), timeout=20.0))

    def admin_choose_leader(self, host: Machine) -> None:
        slot = self.random.choice(sorted(self.world.volume().quorum_config.slots))
        self._order(host, Order(Verb.LEAD, slot, timeout=20.0))

    def admin_take_over(self, host: Machine) -> None:
        self._order(host, Order(Verb.TAKE_OVER, timeout=20.0))

    def admin_grow(self, host: Machine) -> None:
        self.world.storage.images[self.random.choice((META, DATA))].size += 64 << 20
        self._ioctl(host, "grow", abi.GROW.number, b"")

    def admin_trim(self, host: Machine) -> None:
        self._ioctl(host, "trim", abi.FITRIM.number, abi.FITRIM.build({"start": 0, "length": 1 << 60, "minimum": 0}))

    def admin_mount_snapshot(self, host: Machine) -> None:
        """Mount a copy of one or both devices by mistake, which must be refused."""
        spare = self._spare_host
        if spare.has_mount:
            return
        copied = self.random.choice(((META,), (DATA,), (META, DATA)))
        meta, data = (self.world.storage.snapshot(path) if path in copied else path for path in (META, DATA))
        spare.note(f"mount a snapshot of {' and '.join(copied)}")
        command = spare.start_mount("wait=10", meta=meta, data=data)

        def assert_refusal() -> None:
            assert not command.wait(), "a snapshot was mounted"

        self._jobs.append(Job(spare.new_process("mount"), assert_refusal))

    def admin_repair(self, host: Machine) -> None:
        """Run `fsck.scoutfs -y` by mistake, sometimes with the false assurance that no node is running.

        Only reservations protect the volume from that assurance.
        """
        if not self._spare_host.has_process("scoutfs fsck"):
            options = self.random.choice(((), ("--offline",))) if self.uses_reservations else ()
            self._jobs.append(start_repair(self._spare_host, *options))
            self._repaired_at = self.world.now

    def _order(self, host: Machine, order: Order) -> None:
        def give_order(calls: SystemCalls) -> None:
            host.note(f"order {order.verb} {order.slot} {sorted(order.config.slots)}")
            host.note(f"order {order.verb}: {self.world.give_order(calls, host, order) or 'done'}")

        if host.can_answer:
            self._start(host, give_order)
            self._orders.append(self._jobs[-1])

    def _ioctl(self, host: Machine, name: str, number: int, argument: bytes) -> None:
        replace_helper_processes()

        def call(calls: SystemCalls) -> None:
            host.note(name)
            with calls.opened("b/log", os.O_RDONLY) as file:
                calls.ioctl(file, number, argument)
            host.note(f"{name}: done")

        if host.can_answer:
            self._start(host, call)


class FullMetadataSearch(Search):
    """Run on a small metadata device, which a program fills before the first fault."""

    meta_blocks = 4096

    def run(self, duration: float = DURATION) -> Counter[str]:
        host = self.random.choice([host for host in self.hosts if host.can_answer])
        self._start_filling(host, "fill_metadata_device")
        self._tend_while(lambda: not self.model.has_refused_space)
        return super().run(duration)
