"""Options of the whole test suite."""

import gc
import os
import signal

import pytest
from hypothesis import settings

from tests import kernel_images
from tests.budget import SOAK, examples
from tests.shards import SHARD_HELP, WHOLE, parse_shard
from tests.signals import interrupt_on_sigterm
from tests.tiers import OneTier, Tier, deselect

# The duration of an example depends on the load of the machine, so there is no deadline.  Only soak runs search for new
# examples: other runs must fail because of a change, not by chance.
settings.register_profile("tests", deadline=None, max_examples=examples(30), derandomize=not SOAK, database=None)
settings.load_profile("tests")


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add --tier, --shard and --rewrite."""
    parser.addoption("--tier", choices=[tier.value for tier in Tier], help="run only the tests of this tier")
    parser.addoption("--shard", type=parse_shard, default=WHOLE, metavar="K/N", help=SHARD_HELP)
    parser.addoption("--rewrite", action="store_true", help="rewrite what transcripts expect with what comes out")


def restore_signals() -> None:
    """Reset signals that this process was started to ignore, so that child processes start with the default actions.

    nohup and background jobs of scripts ignore signals, and child processes inherit that.  An empty handler ignores a
    signal too, but is reset at exec.
    """
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


@pytest.hookimpl(trylast=True)
def pytest_configure(config: pytest.Config) -> None:
    """Prepare the process; refuse to rewrite transcripts in CI, where no user reviews the difference."""
    restore_signals()
    interrupt_on_sigterm()
    # Thousands of collected tests stay in memory, and the default thresholds make the collector visit them too often.
    gc.set_threshold(50_000, 20, 50)
    # before xdist starts its workers; pytest removes old temporary folders, also those of runs that were killed
    kernel_images.shared_folder(config._tmp_path_factory.getbasetemp())  # type: ignore[attr-defined]
    if config.getoption("--rewrite") and os.environ.get("CI"):
        raise pytest.UsageError("--rewrite is refused in CI: run it locally, and review the difference")
    if tier := config.getoption("--tier"):
        config.pluginmanager.register(OneTier(Tier(tier)))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Run the files first that wait for processes.  Soak runs have no time limit; others drop `only_soak`.

    xdist gives the next file to each worker that is free.  So the run ends with short tests that keep all
    processors busy, and not with one worker that waits for timeouts.
    """
    deselect(config, items, lambda item: not config.getoption("--shard").has(item.nodeid))
    items.sort(key=lambda item: {"mounted", "member"}.isdisjoint(item.nodeid.split("/")))
    items.sort(key=lambda item: item.get_closest_marker("last") is not None)
    if SOAK:
        for item in items:
            item.add_marker(pytest.mark.timeout(0), append=False)
    else:
        deselect(config, items, lambda item: item.get_closest_marker("only_soak"))


def pytest_collection_finish() -> None:
    """Exempt the collected tests and imported modules from garbage collection."""
    gc.freeze()


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """Return two workers more than processors: tests with mounts often wait, but time out on an overloaded host."""
    return (os.cpu_count() or 1) + 2
