"""Reading of a cluster's load through one of its mounts.  A mount that hangs blocks only a child process."""

import errno
import json
import math
import os
import pwd
import time
from functools import cache
from pathlib import Path
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.host.isolated import Isolated
from scoutfs.host.quoting import printable
from scoutfs.tools.contention import PathSearch, is_of_archiver
from scoutfs.tools.quorum.control import control_above, reading
from scoutfs.tools.top.output import View
from scoutfs.tools.top.rates import ClusterRates, Differences

READ_TIMEOUT = 4.0
"""Seconds for the viewer's own node to answer."""
SEARCH_INTERVAL = 10.0
"""Seconds between two searches for the paths of the same locks, each of which reads thousands of inodes."""
LOCKS_MAX = 10
"""Maximum number of contended locks in a view."""


class Sampler:
    """The source of views of the volume that contains `directory`.  Raises ScoutfsError if no node answers there."""

    def __init__(self, directory: str) -> None:
        self._name = directory
        self._control = self._isolated(control_above, Path(directory))
        self._differences = Differences()
        self._user_name = cache(_user_name)
        self._search: PathSearch | None = None
        self._searched_at = -math.inf
        self._found: dict[int | None, dict[str, Any]] = {}
        self._shows_callers, sample = self._isolated(_read, self._control)
        self._differences.add(sample)

    def view(self, *, awaits_paths: bool) -> View:
        """Return the load since the previous call.

        awaits_paths: wait for the search for contended files, whose result otherwise appears in a later view
        """
        try:
            self._shows_callers, sample = self._isolated(_read, self._control)
            cluster, problem = self._differences.add(sample), ""
        except ScoutfsError as error:
            cluster, problem = ClusterRates("unknown"), str(error)
        counts = cluster.contended.most_common(LOCKS_MAX)
        locks = [{"first_ino": first, "revocations": count} for first, count in counts]
        if self._shows_callers:
            self._search_paths(locks, awaits_paths)
        locks = [self._found.get(lock["first_ino"], {"paths": [], "error": None}) | lock for lock in locks]
        locks = [lock for lock in locks if not is_of_archiver(lock, self._control.parent)]
        target = str(self._control.parent)
        return View(target, time.time_ns(), cluster, self._shows_callers, locks, self._user_name, problem)

    def _search_paths(self, locks: list[dict[str, Any]], waits: bool) -> None:
        now = time.monotonic()
        has_new = any(lock["first_ino"] not in self._found for lock in locks)
        if self._search is None and locks and (has_new or now >= self._searched_at + SEARCH_INTERVAL):
            self._search = PathSearch(self._control.parent, locks)
            self._searched_at = now
        if self._search is not None and (waits or self._search.has_ended):
            self._found = {lock["first_ino"]: lock for lock in self._search.result()}
            self._search = None

    def _isolated(self, function: Any, path: Path) -> Any:
        return Isolated(self._name, function, path).result(time.monotonic() + READ_TIMEOUT)


def _read(control: Path) -> tuple[bool, dict[str, Any]]:
    """Return whether this user may see the callers, and the sample.  Raises ScoutfsError.  May block."""
    with reading(control) as opened:
        if not (opened / "load").exists() and (opened / "rid").exists():
            text = "this node runs the kernel module or an earlier version: run the command on another host"
            raise ScoutfsError(f"{control}: {text}", errno.EOPNOTSUPP)
        try:
            return True, json.loads((opened / "load_by_caller").read_bytes())
        except PermissionError:
            return False, json.loads((opened / "load").read_bytes())


def _user_name(uid: int) -> str:
    try:
        return printable(os.fsencode(pwd.getpwuid(uid).pw_name))
    except KeyError, OverflowError:
        return str(uid)
