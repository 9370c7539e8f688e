"""The checks that a release needs, and their steps."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from tests.release import tallies
from tests.release.tallies import StepTally
from tests.shards import Shard

TWO_HOURS = 7200


@dataclass(frozen=True)
class ReleaseCheck:
    """A row of the table of results."""

    name: str
    title: str
    """First cell of the row, in Markdown."""
    steps: Sequence[str]
    """Shell commands.  An interrupted check resumes with those that have no result."""
    tally: Callable[[str], StepTally] = tallies.of_pytest
    preparation: str = ""
    """Shell command that builds or installs what the steps share."""
    is_parallel: bool = False
    """True if a step uses only one processor, so that each processor can run one."""
    min_seconds: float = 0
    """Time for which the steps are repeated.  `{round}` in a step stands for the number of the round, from 1."""
    timeout: float = TWO_HOURS
    """Seconds after which a step counts as hung."""


def _sharded(command: str, total: int) -> list[str]:
    return [command.replace("{shard}", f"--shard={Shard(number, total)}") for number in range(1, total + 1)]


def _on_kernel(version: str, release: str) -> list[ReleaseCheck]:
    return [
        ReleaseCheck(
            f"linux-{version}-uml",
            f"Tests that mount, on Linux {version} in user mode",
            _sharded(f"RELEASES={release} GUESTS=in-guest scripts/test-kernels {{shard}}", 16),
            preparation=f"RELEASES={release} GUESTS=in-guest scripts/test-kernels --version",
            is_parallel=True,
        ),
        ReleaseCheck(
            f"linux-{version}-qemu",
            f"The rest of them, on Linux {version} in QEMU",
            _sharded(f"RELEASES={release} GUESTS=in-qemu scripts/test-kernels {{shard}}", 3),
        ),
    ]


CHECKS = (
    ReleaseCheck(
        "pjdfstest",
        "pjdfstest",
        ['scripts/conformance --pjdfstest "$PJDFSTEST"'],
        tallies.of_conformance,
        preparation=': "${PJDFSTEST:?set it to a directory in which pjdfstest was built}"',
    ),
    ReleaseCheck("kubernetes", "`make test-kubernetes`", ["scripts/test-kubernetes"]),
    ReleaseCheck(
        "deb",
        "`make test-deb`, Debian 12 and 13",
        [f"scripts/packages/test-deb {release}" for release in ("bookworm", "trixie")],
        tallies.of_packages,
    ),
    ReleaseCheck("preempt", "`make test-preempt`", ["scripts/test-preempt"]),
    ReleaseCheck(
        "search",
        "`make search`, counted in seeds",
        [f"make search ARGS='--minutes 10 --seed {{round}}{number:02}000'" for number in range(12)],
        tallies.of_search,
        is_parallel=True,
        min_seconds=TWO_HOURS,
    ),
    ReleaseCheck("apps", "`make test-apps`", _sharded("scripts/test-apps {shard}", 6), tallies.of_apps),
    ReleaseCheck("hosts", "`make test-hosts`", _sharded("scripts/test-hosts {shard}", 4), preparation="make deb"),
    ReleaseCheck(
        "xfstests",
        "xfstests, `generic/quick`",
        _sharded('scripts/conformance --xfstests "$XFSTESTS" {shard}', 12),
        tallies.of_conformance,
        preparation=': "${XFSTESTS:?set it to a directory in which xfstests was built}"',
    ),
    ReleaseCheck(
        "soak",
        "`make soak SCALE=0.02`",
        _sharded("SCOUTFS_SEED={round}000 make soak SCALE=0.02 ARGS={shard}", 6),
        min_seconds=TWO_HOURS,
    ),
    *_on_kernel("6.1", "bookworm"),
    *_on_kernel("6.12", "trixie"),
    ReleaseCheck(
        "mutants", "`make mutants`", _sharded("make mutants ARGS={shard}", 24), tallies.of_mutants, is_parallel=True
    ),
)
"""The short checks come first, then those that are most likely to call for a change of the product."""
