"""The end of a test run or a benchmark by a signal, which must not leave mounts, loop devices or namespaces behind."""

import os
import signal


def interrupt_on_sigterm() -> None:
    """Treat SIGTERM, as from timeout(1), like Ctrl-C, so that fixtures and `finally` clean up.

    Only the first one counts, because timeout(1) sends it to its child and again to the process group.
    """

    def interrupt(*_: object) -> None:
        signal.signal(signal.SIGTERM, lambda *_: None)
        raise KeyboardInterrupt

    signal.signal(signal.SIGTERM, interrupt)
    # A forked child has nothing to clean up, and its parent expects it to die.
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
