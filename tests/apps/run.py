"""A run of one application: its faults, its hosts and the load of the machine."""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TextIO

from tests.apps.application import Application, Placement
from tests.apps.catalog import APPLICATIONS
from tests.apps.load import BYSTANDER, ApplicationLoad, common_directory
from tests.mounted.nemesis.__main__ import possible_kinds, run_in
from tests.mounted.nemesis.plan import ALL, CHANGES, HOLDER, LEADER, Fault, Kind, Round, rounds
from tests.mounted.nemesis.run import Summary

HAND_OVER = Round(0, (Fault(Kind.LEAD, 1, 0.0, 0.0), Fault(Kind.LEAD, 2, 2.0, 2.0)), unfences=False)
"""Round in which the server moves, whichever member has it, and no host crashes."""


def run(
    name: str,
    seed: int,
    plan: Iterable[Round],
    outputs: Sequence[TextIO],
    *,
    faults: int = 1,
    seconds: float = 0.0,
    has_intent_log: bool = True,
) -> Summary:
    """Run an application on new hosts, with the arguments of `Nemesis`.  The logs stay after a violation."""
    directory = Path(tempfile.mkdtemp(prefix=f"scoutfs-{name}.")).resolve()
    directory.chmod(0o755)  # servers do not run as root
    load = partial(ApplicationLoad, name)
    try:
        summary = run_in(
            directory, seed, plan, outputs, faults=faults, seconds=seconds, load=load, has_intent_log=has_intent_log
        )
    finally:
        APPLICATIONS[name].clean_up(common_directory(directory))
    if summary.violations:
        summary.violations.append(f"logs: {directory}")
    else:
        shutil.rmtree(directory)
    return summary


def first_round(application: Application) -> Round:
    """Return the round that each run begins with: a power failure of the leader, or of the host of a moved server."""
    if not application.survives_crashes:
        return HAND_OVER
    target = HOLDER if application.placement is Placement.MOVED else LEADER
    return Round(0, (Fault(Kind.POWER_OFF, target, 0.0, 4.0),), unfences=False)


def plan_of(name: str, seed: int) -> Iterator[Round]:
    """Yield the rounds for an application without end; with the same seed, each application gets other faults."""
    application = APPLICATIONS[name]
    left_out = set(application.without_faults)
    if application.placement in (Placement.BYSTANDER, Placement.MOVED):
        # the bystander must not become the leader, and a failover needs a majority without the holder
        left_out |= set(CHANGES)
    if not application.survives_crashes:
        left_out |= set(Kind) - set(CHANGES)
    yield first_round(application)
    for each in rounds(f"{seed} {name}", [kind for kind in possible_kinds() if kind not in left_out]):
        if application.is_quiet:
            yield replace(each, faults=(replace(each.faults[0], target=HOLDER, end=0.0),))
        else:
            yield replace(each, faults=tuple(_aimed(fault, application.placement) for fault in each.faults))


@contextlib.contextmanager
def busy_machine() -> Iterator[None]:
    """Keep each processor busy with one more process."""
    burn = [sys.executable, "-ISc", f"import os\nwhile os.getppid() == {os.getpid()}: sum(range(100_000))"]
    with contextlib.ExitStack() as stack:
        for _ in os.sched_getaffinity(0):
            stack.callback(stack.enter_context(subprocess.Popen(burn)).kill)
        yield


def _aimed(fault: Fault, placement: Placement) -> Fault:
    if placement is Placement.BYSTANDER and fault.target in (BYSTANDER, ALL):
        return replace(fault, target=LEADER)
    if placement is Placement.MOVED and fault.target in (0, 1):
        return replace(fault, target=HOLDER)
    return fault
