"""The type of the log function that is passed to modules, and filters for repeated messages."""

import logging
from collections.abc import Callable

Log = Callable[[int, str], None]
"""A log function, which takes a `logging` level and one line of text."""

SUBJECTS_MAX = 100
"""Maximum number of subjects that `RepeatFilter.once` remembers, since network peers can create new subjects."""


class RepeatFilter:
    """A log wrapper that suppresses repeated messages about a subject until `clear` is called for it."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._last: dict[object, str] = {}

    def once(self, subject: object, level: int, text: str) -> None:
        """Log a message only if it is the first one about its subject."""
        if subject not in self._last and len(self._last) < SUBJECTS_MAX:
            self._last[subject] = text
            self._log(level, text)

    def changed(self, subject: object, level: int, text: str) -> None:
        """Log a message only if it differs from the previous one about its subject."""
        if self._last.get(subject) != text:
            self._last[subject] = text
            self._log(level, text)

    def clear(self, subject: object) -> None:
        """Forget a subject, so that the next message about it is logged."""
        self._last.pop(subject, None)


class DamageLog:
    """Callback for corruption that does not abort the current operation.  It logs each distinct message once."""

    def __init__(self, log: Log) -> None:
        self._repeats = RepeatFilter(log)

    def __call__(self, text: str) -> None:
        """Log a description of corruption, unless it has been logged before."""
        self._repeats.once(text, logging.ERROR, f"damaged volume: {text}")
