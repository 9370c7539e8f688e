"""The promises of docs/guarantees.md, as a judge of what programs have observed.

Everything that programs share is a *register*: a byte of a file, whether the file's size includes that byte, a record
of a log, an attribute, or the file behind a name.  A read may return any value that no later, completed write is known
to have replaced.  A write counts as known unless its node may have lost it.

| section of the guarantees | checked by |
|---|---|
| Visibility, Durability | `Register`; `Model.synced` for the reports of lost changes |
| `df` and `.scoutfs` without a leader | `search.Search.ask_for_state` |
| Mounts below the volume | `linux.Mount.set_dentry` |
| File locks | `Model.lock_granted` and `Model.changed_under_lock` |
| Waits are not errors | `Model.call_failed`; `delays`; the deadlines in `search.Search.finish` |
| No split brain | `storage`; fsck at the end; `search.Search.admin_repair` |
| No I/O after a fence | `storage`; `Model.write` and `Model.judge_lease` |
| Files that were open at a fence (docs/internals/design.md#rejoining) | `Model.used_file` |
| Archive | `Register`, for the files that the service of `archive_search` releases |
| Quotas | `archive_search.ArchiveSearch._write_to_limit` |
"""

import errno
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from tests.mount.requests import Failed
from tests.world.machine import NodeHistory
from tests.world.world import World

NOTICE = 0.5
"""Seconds that a node gets for invalidating its caches after a pause, and for logging a fence."""

_REFUSALS = (errno.ENOENT, errno.EEXIST, errno.ENOTEMPTY, errno.ENODATA)
"""Errors of calls that have changed nothing."""


@dataclass(eq=False)
class Write:
    """Change of a register.

    node: the node at the start of the call; None for the initial value
    ended: infinite while the call is running
    has_succeeded: False if the call has failed or is running; it may have taken effect nevertheless
    durable_since: time at which a sync of it has returned
    is_store: True for a store to a mapping.  As on ext4, it is lost if the device fails its write-back.
    may_lack_space: True for a store on a full volume, which can be lost (docs/reference/limits.md)
    """

    value: Any
    node: NodeHistory | None
    started: float
    ended: float = math.inf
    has_succeeded: bool = False
    durable_since: float = math.inf
    is_store: bool = False
    may_lack_space: bool = False

    def __str__(self) -> str:
        state = "failed or running" if not self.has_succeeded else "synced" if self.is_durable else "not synced"
        where = "the start" if self.node is None else self.node.machine
        return f"{self.value!r} on {where} from {self.started:.3f} to {self.ended:.3f} ({state})"

    @property
    def is_durable(self) -> bool:
        return self.durable_since < math.inf

    def must_be_seen(self, started: float) -> bool:
        """Return True if a read that has begun at a time must return this write, or a later one."""
        if not self.has_succeeded or self.ended >= started:
            return False
        if self.is_durable:
            return True
        write_back_may_have_failed = self.is_store and self.node.machine.storage_failed_until > self.started
        return not (self.node.may_have_lost_changes or write_back_may_have_failed or self.may_lack_space)


@dataclass
class Register:
    """History of one shared value."""

    writes: list[Write] = field(default_factory=list)

    def possible_writes(self, started: float) -> list[Write]:
        """Return the writes whose values a read may return that has begun at a time, and ends now."""
        replaced_before = max(write.started for write in self.writes if write.must_be_seen(started))
        return [write for write in self.writes if write.ended >= replaced_before]


@dataclass(eq=False)
class LockHolder:
    """Program that believes that it holds the file lock."""

    node: NodeHistory
    replaced_at: float = math.inf
    """Time at which another program was granted the lock."""


class Model:
    """Judge of one world.  Its methods raise AssertionError."""

    def __init__(self, world: World) -> None:
        self.registers = defaultdict[Any, Register](lambda: Register([Write(None, None, -1.0, -1.0, True, -1.0)]))
        """Registers by any key.  The initial value of each one is None."""
        self.reads = 0
        self.may_be_full = False
        """True once a program has begun to fill a device."""
        self.has_refused_space = False
        """True once such a program has reached the end of the metadata device."""
        self._world = world
        self.lock_holders: list[LockHolder] = []
        self._lock_granted_at = -math.inf
        self._failures: list[tuple[NodeHistory, float, str]] = []

    # -- visibility and durability -------------------------------------------------------------------------------------

    def write(
        self, values: Mapping[Any, Any], node: NodeHistory, call: Callable[[], object], *, is_store: bool
    ) -> list[Write]:
        """Run a call that gives new values to registers.  It must fail on a node that has been reclaimed."""
        started = self._world.now
        writes = {key: Write(value, node, started, is_store=is_store) for key, value in values.items()}
        for key, write in writes.items():
            self.registers[key].writes.append(write)

        def end() -> None:
            for write in writes.values():
                write.ended = self._world.now
                write.may_lack_space = is_store and self.may_be_full

        process = self._world.scheduler.current.process
        process.at_exit[end] = end
        try:
            call()
        except Failed as failed:
            if failed.errno in _REFUSALS:
                for key, write in writes.items():
                    self.registers[key].writes.remove(write)
            raise
        finally:
            process.at_exit.pop(end)()
        # A store only changes a page of Linux, and a successor may have served the call.
        assert is_store or node.machine.node is not node or started < node.reclaimed_at, (
            f"{node.machine} has changed {list(values)} at {started:.3f}, although its node had been reclaimed"
        )
        for write in writes.values():
            write.has_succeeded = True
        return list(writes.values())

    def synced(self, writes: Iterable[Write]) -> None:
        """Record that a sync of these writes has succeeded, even if it ran on a later node."""
        for write in writes:
            write.durable_since = min(write.durable_since, self._world.now)

    def read(self, key: Any, is_returned: Callable[[Any], bool], node: NodeHistory, started: float, seen: Any) -> None:
        """Judge a read that ends now.

        is_returned: returns True for a value that explains the result
        seen: the result, for the message
        """
        self.reads += 1
        register = self.registers[key]
        # While its processes are stopped, and for a moment afterwards, Linux answers from its caches.
        may_be_stale = node.machine.resumed_at + NOTICE > started and node.may_have_lost_changes
        possible = register.writes if may_be_stale or node.is_dead else register.possible_writes(started)
        history = "\n  ".join(map(str, register.writes[-8:]))
        assert any(is_returned(write.value) for write in possible), (
            f"{node.machine} has read {seen!r} from {key} between {started:.3f} and {self._world.now:.3f}, "
            f"after these writes:\n  {history}"
        )

    # -- fenced nodes --------------------------------------------------------------------------------------------------

    def judge_lease(self, node: NodeHistory) -> None:
        """Judge the latest lease of a node, which lets it use the volume and its caches."""
        assert node.renewed_at <= node.reclaimed_at, (
            f"{node.machine} got a lease at {node.renewed_at:.3f}, although its node had been reclaimed"
        )

    def used_file(self, opener: NodeHistory, node: NodeHistory, path: str) -> None:
        """Judge a successful call with an open file, given the nodes at the end of its open and before the call."""
        assert opener is node, f"a program on {node.machine} has used {path}, which it had opened before a fence"

    # -- file locks ----------------------------------------------------------------------------------------------------

    def lock_granted(self, node: NodeHistory) -> LockHolder:
        """Judge the grant of the exclusive lock."""
        holder = LockHolder(node)
        self._lock_granted_at = self._world.now
        if node.may_have_lost_changes:
            # The program learns only now of a grant from before the fence.
            return holder
        for other in self.lock_holders:
            assert other.node.may_have_lost_changes or other.node.fails_since < math.inf, (
                f"{node.machine} was granted the lock that {other.node.machine} holds"
            )
            other.replaced_at = self._world.now
        self.lock_holders = [holder]
        return holder

    def lock_released(self, holder: LockHolder) -> None:
        """Record that a program is about to give up the lock."""
        self.lock_holders = [other for other in self.lock_holders if other is not holder]

    def may_lock_be_taken(self) -> bool:
        """Return True if a wait for the lock may be a wait for a program, rather than for the cluster.

        A program whose storage is sick keeps its lock, also while its `close` hangs.
        """
        nodes = [holder.node for holder in self.lock_holders if not holder.node.machine.has_fault]
        nodes += [host.node for host in self._world.hosts if host.node is not None and host.adapter.has_fault]
        is_passed_on = self._world.now < self._lock_granted_at + 1.0
        return is_passed_on or any(not node.may_have_lost_changes for node in nodes)

    def changed_under_lock(self, holder: LockHolder, started: float) -> None:
        """Judge a synced change, begun at a time, by a program that believes that it holds the lock."""
        assert started <= holder.replaced_at, f"a program on {holder.node.machine} has written under a lost lock"

    # -- errors --------------------------------------------------------------------------------------------------------

    def call_failed(self, node: NodeHistory, started: float, failed: Failed, action: str) -> None:
        """Record an error that only a fault of the caller's own node can excuse, or a full device."""
        if self.may_be_full and failed.errno in (errno.ENOSPC, errno.EFAULT):
            return
        if not node.is_dead and node.machine.storage_failed_until < started:
            self._failures.append((node, self._world.now, f"{action} failed on {node.machine}: {failed}"))

    def judge_failures(self) -> None:
        """Judge the errors that are old enough for their cause to be in the log."""
        while self._failures and self._failures[0][1] + NOTICE < self._world.now:
            node, time, text = self._failures.pop(0)
            was_paused = node.machine.resumed_at > time
            assert node.fails_since <= time + NOTICE or node.is_dead or was_paused, f"at {time:.3f}, {text}"
