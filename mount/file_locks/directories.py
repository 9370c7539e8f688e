"""Exclusion between nodes for flock(2) on directories (docs/internals/design.md#locks-on-directories, spec 07 §8.5).

Linux grants these locks itself, but a program has to open the directory first.  The node answers that OPENDIR only when
it has one of two things, and keeps one of them until the last close:

* the *token*, a cluster-wide file lock.  Programs on this host may then lock the directory;
* the *guard*, its own lock on the directory in Linux.  Programs on this host then find the directory locked.

A node asks for the token with a lock request, for which the server pings the holder.  The holder takes its guard and
releases the token before it responds.  If a program has the lock, the guard fails, and so does the request.

The node cannot see a program that is blocked by the guard.  So nodes with an open directory take turns at the token.
"""

import errno
import math
import os
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

import trio

from scoutfs.client.connection.file_locks import FileLocks
from scoutfs.errors import ScoutfsError
from scoutfs.format.file_locks import EXCLUSIVE, TOKEN_OWNER, TURNSTILE_OWNER, Lock, Op, Owner
from scoutfs.format.superblock import ROOT_INO
from scoutfs.mount.file_locks.lost import LockedFiles
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.kernel_cache.directory_guard import DirectoryGuard, DirectoryGuards

AFTER_OPEN = 0.25
"""Seconds that a program has between open(2) and flock(2), before the node gives the token away."""
AFTER_GUARD = 0.02
"""Seconds that a blocked program has to take its lock, once the node has released the guard."""
FIRST_PAUSE = 0.05
"""Seconds after which a node whose request was refused asks again.  The pause doubles up to `TURN`."""
TURN = 1.0
"""Seconds after which a node asks for a token that it has given away, or releases one that it no longer uses."""
TURNS_MAX = 2
"""Number of turns for which a node asks per `TURN` and user.  Otherwise idle open directories could keep it busy."""
REFUSALS_MAX = 5
"""Number of refusals in quick succession after which the guard queues up, because programs keep the lock busy."""
ROOT_TIMEOUT = 1.0
"""Seconds after which an open of the root does without the token.  `df` has to work while another node hangs."""
ANSWER_TIMEOUT = 5.0
"""Seconds after which a ping is answered although the guard's call has not returned."""


class Claim:
    """Open of a directory through which a program may lock it.  It serves as the file handle."""

    def __init__(self, directory: _Directory, uid: int) -> None:
        self.uid = uid
        self.decided = trio.Event()
        self.is_admitted = False
        self._directory = directory

    def close(self) -> None:
        """End the claim, after the last close or a failed open."""
        self._directory.openers.discard(self)
        self._directory.claims.pop(self, None)
        self._directory.wake()


class _Directory:
    """State of one directory on this host.  It outlasts a fence.

    openers: claims whose OPENDIR is waiting
    claims: the others, each with the time until which it keeps the token here
    is_asked: a ping or the queued guard is waiting for a decision about the token
    wants_token: the directory's task has requested the token, and has not been refused or released it since
    is_unguarded: the node has the token, and has released the guard
    """

    def __init__(self, ino: int, uid: int, guards: DirectoryGuards) -> None:
        self.ino = ino
        self.uid = uid
        self.guard = DirectoryGuard(guards, ino, self.ask)
        self.openers: set[Claim] = set()
        self.claims: dict[Claim, float] = {}
        self.is_asked = False
        self.wants_token = False
        self.is_unguarded = False
        self.decided = trio.Event()
        self._changed = trio.Event()

    @property
    def is_used(self) -> bool:
        return bool(self.claims or self.openers)

    def wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def changes_within(self, seconds: float) -> bool:
        with trio.move_on_after(seconds) as waiting:
            await self._changed.wait()
        return not waiting.cancelled_caught

    async def cancel_when(self, condition: Callable[[], object], scope: trio.CancelScope) -> None:
        while not condition():
            await self._changed.wait()
        scope.cancel()

    def ask(self) -> None:
        self.is_asked = True
        self.wake()

    def answer(self) -> None:
        self.is_asked = False
        self.decided.set()
        self.decided = trio.Event()

    def lacks_token(self) -> None:
        self.wants_token = self.is_unguarded = False
        self.answer()

    def admit(self, openers: set[Claim]) -> None:
        """Let these opens succeed if that is safe, and fail otherwise."""
        for claim in openers & self.openers:
            self.openers.remove(claim)
            claim.is_admitted = self.is_unguarded or self.guard.is_held
            if claim.is_admitted:
                self.claims[claim] = trio.current_time() + AFTER_OPEN
            claim.decided.set()


class DirectoryLocks:
    """Tokens and guards of one node, with a task for each directory.  Use it from a single event loop."""

    def __init__(self, locks: FileLocks, guards: DirectoryGuards) -> None:
        self._locks = locks
        self._guards = guards
        self._directories: dict[int, _Directory] = {}
        self._unstarted: list[_Directory] = []
        self._added = trio.Event()
        self._waiting = Counter[int]()
        """Number of directories that lack their token, by the user who opened them first."""

    async def opened(self, ino: int, request: Request) -> Claim:
        """Return the handle for an OPENDIR.  Raises OSError (ENOLCK) if the node gets neither token nor guard."""
        if ino != ROOT_INO:
            await self._locks.wait_for_lease()
        if (directory := self._directories.get(ino)) is None:
            directory = _Directory(ino, request.uid, self._guards)
            self._add(directory)
        claim = Claim(directory, request.uid)
        directory.guard.caller = request.pid
        directory.openers.add(claim)
        if directory.is_unguarded and not directory.is_asked:
            directory.admit({claim})
            return claim
        directory.wake()
        try:
            await claim.decided.wait()
        except BaseException:
            claim.close()
            raise
        if not claim.is_admitted:
            raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))
        return claim

    async def asked(self, ino: int) -> None:
        """Release the token of an inode, if this node has it and no program holds a lock."""
        directory = self._directories.get(ino)
        # The table knows of a grant before the directory's task does.
        if directory is not None and directory.wants_token and self._locks.state.table.overlaps(self._token(directory)):
            directory.ask()
            with trio.move_on_after(ANSWER_TIMEOUT):
                await directory.decided.wait()

    async def locked(self) -> LockedFiles:
        """Guard all directories after a fence.  Return those that programs may have locked, with their users."""
        async with trio.open_nursery() as nursery:
            for ino in self._directories:
                nursery.start_soon(self.asked, ino)
        unguarded = (each for each in self._directories.values() if each.claims and not each.guard.is_held)
        return {each.ino: {claim.uid for claim in each.claims} for each in unguarded}

    def inherit(self, earlier: DirectoryLocks) -> None:
        """Take over the open directories of a fenced node, for which `locked` has returned nothing."""
        # The guards outlast their node, and must not keep its caches in memory.
        earlier._guards.path_of = self._guards.path_of
        self._guards = earlier._guards
        for directory in earlier._directories.values():
            directory.lacks_token()
            self._add(directory)

    async def run(self) -> None:
        """Run the tasks of the directories until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._added.wait()
                self._added = trio.Event()
                while self._unstarted:
                    nursery.start_soon(self._manage, self._unstarted.pop())

    def _add(self, directory: _Directory) -> None:
        self._directories[directory.ino] = directory
        self._unstarted.append(directory)
        self._added.set()

    async def _manage(self, directory: _Directory) -> None:
        guard = directory.guard
        while directory.is_used or guard.is_open:
            if directory.is_used:
                self._waiting[directory.uid] += 1
                has_token = await self._obtain(directory)
                self._waiting -= Counter([directory.uid])
                if has_token:
                    await self._keep(directory)
            elif guard.is_queued:
                await directory.changes_within(math.inf)
            else:
                await guard.close()
        del self._directories[directory.ino]

    async def _obtain(self, directory: _Directory) -> bool:
        """Get the token, and meanwhile admit openers behind the guard.  Return False once nothing is open."""
        is_due = False
        pause = TURN
        while directory.is_used:
            if directory.openers:
                pause = FIRST_PAUSE
            openers = set[Claim]()
            if await self._ask(directory, is_due, openers):
                return True
            if openers:
                await directory.guard.take()
                directory.admit(openers)
            if await self._wait(directory, pause * max(1, self._waiting[directory.uid] / TURNS_MAX)):
                return True
            is_due = True
            pause = min(2 * pause, TURN)
        return False

    async def _ask(self, directory: _Directory, is_due: bool, openers: set[Claim]) -> bool:
        """Pass the turnstile, and ask for the token if it `is_due` or there is an opener.  Return True on success.

        openers: receives those for which the result counts

        The turnstile keeps all other nodes from asking meanwhile, and from waiting again for a token that they have
        just released.  Otherwise the server could refuse the request although no program holds a lock.
        """
        turnstile = self._token(directory)._replace(owner=Owner(self._locks.rid, TURNSTILE_OWNER, True), start=1, end=1)
        is_granted = False
        has_passed = False
        async with trio.open_nursery() as nursery:
            nursery.start_soon(directory.cancel_when, lambda: not directory.is_used, nursery.cancel_scope)
            if directory.ino == ROOT_INO:
                nursery.cancel_scope.relative_deadline = ROOT_TIMEOUT if self._locks.has_lease else 0
            if has_passed := await self._request(Op.WAIT, turnstile):
                try:
                    openers |= directory.openers
                    if is_due or openers:
                        is_granted = await self._request_token(directory, Op.TRY)
                finally:
                    self._locks.release(directory.ino, turnstile.owner)
            nursery.cancel_scope.cancel()
        if not has_passed:  # otherwise a later opener gets a request of its own
            openers |= directory.openers
        return is_granted

    async def _wait(self, directory: _Directory, seconds: float) -> bool:
        """Wait for the token without asking for it, until a program opens the directory.  Return True on success."""
        is_granted = False
        async with trio.open_nursery() as nursery:
            scope = nursery.cancel_scope
            scope.relative_deadline = seconds
            nursery.start_soon(directory.cancel_when, lambda: directory.openers or not directory.claims, scope)
            if is_granted := await self._request_token(directory, Op.WAIT):
                scope.cancel()
        return is_granted

    async def _request_token(self, directory: _Directory, op: Op) -> bool:
        directory.wants_token = True
        is_granted = False
        try:
            is_granted = await self._request(op, self._token(directory))
        finally:
            if not is_granted:
                directory.lacks_token()
        return is_granted

    async def _request(self, op: Op, lock: Lock) -> bool:
        """Return True if a lock is granted.  Any error counts as a refusal, since the guard is always safe."""
        with suppress(OSError, ScoutfsError):
            await self._locks.request(op, lock)
            return True
        return False

    async def _keep(self, directory: _Directory) -> None:
        """Let programs lock the directory until the token is asked for or unused, and then release it."""
        guard = directory.guard
        token = self._token(directory)
        woken_until = trio.current_time() + AFTER_GUARD * guard.is_held
        await guard.release()
        directory.is_unguarded = True
        directory.admit(directory.openers)
        refusals = 0
        refused_at = -math.inf
        while directory.claims or await self._is_reopened(directory):
            now = trio.current_time()
            if not directory.is_asked:
                await directory.changes_within(math.inf)
            elif (rest := max(woken_until, *directory.claims.values()) - now) > 0:
                await directory.changes_within(rest)
            elif await guard.take():
                break
            elif directory.claims:
                refusals = refusals + 1 if now - refused_at < 2 * TURN else 1
                refused_at = now
                if refusals >= REFUSALS_MAX:
                    guard.queue()
                directory.answer()
                directory.admit(directory.openers)
        assert guard.is_held or not directory.claims, "a program could lock the directory without the token"
        self._locks.release(directory.ino, token.owner)
        directory.lacks_token()

    async def _is_reopened(self, directory: _Directory) -> bool:
        """Wait for another open of a directory that no other node uses, as programs do to sync it after each change."""
        if not (directory.is_asked or directory.guard.is_open or self._locks.state.may_wait(self._token(directory))):
            while await directory.changes_within(TURN) and not (directory.claims or directory.is_asked):
                pass
        return bool(directory.claims)

    def _token(self, directory: _Directory) -> Lock:
        return Lock(directory.ino, Owner(self._locks.rid, TOKEN_OWNER, True), EXCLUSIVE, 0, 0, 0, directory.uid)
