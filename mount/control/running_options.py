"""The options of a running mount, which change through `.scoutfs/mount_options/` and by a remount."""

import contextlib
import errno
import logging
from collections.abc import Callable, Iterator
from dataclasses import replace

from scoutfs.log import Log
from scoutfs.mount.options import COMPACT_DELAY, NUMBERS, MountOptions, NumberOption, OptionError, option_string


class RunningOptions:
    """Options of a running mount.

    given: the options at mount time; a remount may replace the key file and `recall`
    on_change: called immediately with the name and value of each numeric option that changes
    """

    def __init__(self, given: MountOptions, log: Log, on_change: Callable[[str, int], None]) -> None:
        self.given = given
        self._values = {**given.numbers, COMPACT_DELAY.name: COMPACT_DELAY.default}
        self._log = log
        self._watchers = [on_change]

    def __getitem__(self, name: str) -> int:
        return self._values[name]

    @contextlib.contextmanager
    def watched_by(self, on_change: Callable[[str, int], None]) -> Iterator[None]:
        """Call `on_change` with the name and value of each option that changes while the context is active."""
        self._watchers.append(on_change)
        try:
            yield
        finally:
            self._watchers.remove(on_change)

    @property
    def current(self) -> MountOptions:
        """All options, with the current values of the numeric ones."""
        return replace(self.given, numbers=frozendict({name: self._values[name] for name in NUMBERS}))

    @property
    def text(self) -> str:
        """Option string with the current values.  It starts with `ro` if no remount can make the mount writable."""
        text = option_string(self.current)
        return f"ro,{text}" if self.given.norecovery else text

    def write(self, option: NumberOption, data: bytes) -> None:
        """Set an option from the data written to its file; an invalid value is logged and raises OSError (EINVAL)."""
        try:
            # Like the kernel module, accept one trailing newline.
            value = option.parse(data.decode("utf-8-sig", "backslashreplace").removesuffix("\n"))
        except OptionError as error:
            self._log(logging.ERROR, f"{error}; keeping {self._values[option.name]}")
            raise OSError(errno.EINVAL, str(error)) from error
        self.set(option.name, value)

    def set(self, name: str, value: int) -> None:
        """Set an option to a valid value.

        Setting `ino_alloc_per_lock` starts new inode groups, so it counts as a change even if the value is the same.
        """
        if value != self._values[name] or name == "ino_alloc_per_lock":
            self._values[name] = value
            for on_change in self._watchers:
                on_change(name, value)
