"""Entry points of the commands, which exit without a traceback if they are interrupted during imports.

Imports take most of a short command's run time, and Python prints a traceback if Ctrl-C interrupts one.  This module
therefore imports almost nothing.  `scoutfs.mount.launch` does the same for the mount commands.
"""

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import TracebackType

_BRIEF = ("df", "statfs")
"""Commands that scripts call often, and whose time is nearly all imports.  They import a module only when they use it.

That covers the libraries too, where we cannot write `lazy`: construct loads a debugger, and with it asyncio.
"""


def start(module: str) -> int:
    """Import `module` and run its `main` with the arguments of the process; return the exit status."""
    sys.excepthook = _print_error
    import importlib

    return int(importlib.import_module(module).main())


def _print_error(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
    """Print an uncaught exception, unless it is a KeyboardInterrupt, which the exit status already reports."""
    if not issubclass(kind, KeyboardInterrupt):
        sys.__excepthook__(kind, error, traceback)


def scoutfs() -> int:
    """Run `scoutfs`."""
    if sys.argv[1:2] and sys.argv[1] in _BRIEF:
        sys.set_lazy_imports("all")
    return start("scoutfs.cli")


def mkfs() -> int:
    """Run `mkfs.scoutfs`."""
    return start("scoutfs.tools.offline.mkfs")


def fsck() -> int:
    """Run `fsck.scoutfs`."""
    try:
        return start("scoutfs.tools.fsck")
    except Exception:  # noqa: BLE001 (a failed import: Python's status 1 would mean "damage repaired")
        sys.__excepthook__(*sys.exc_info())
        return 8


def fenced() -> int:
    """Run `scoutfs-fenced`."""
    return start("scoutfs.tools.fenced")
