"""The error report of `scoutfs cp`: JSON lines for programs, and a summary for users."""

import os
import sys
from collections import Counter
from typing import Any, TextIO

from scoutfs.errors import ScoutfsError
from scoutfs.files.errors import OfflineError
from scoutfs.format.keys import Key
from scoutfs.host.quoting import shown
from scoutfs.metadata.damaged import Hole
from scoutfs.tools.json_output import json_bytes, json_line, json_name, json_path
from scoutfs.tools.reading.problems import reason

_SHOWN = 10
"""Number of errors printed on standard error if --errors is not given."""
_OFFLINE_ADVICE = (
    "offline files were not copied; if the built-in archiver has released them, add them to a new volume with"
    " 'scoutfs archive restore --merge DIR TARGET'"
)


class CopyReport:
    """The errors and file counts of one run of `scoutfs cp`.  Each error is written to `stream` as a line of JSON."""

    def __init__(self, stream: TextIO | None) -> None:
        self.count = 0
        self.copied = 0
        self.kept = 0  # files that already existed in the destination
        self._stream = stream
        self._kinds: Counter[tuple[str, str]] = Counter()
        self._first: list[str] = []
        self._fatal = ""

    def add(
        self,
        path: bytes,
        what: str,
        error: ScoutfsError | OSError | OverflowError | str,
        *,
        name: bytes | None = None,
        value: bytes | None = None,
    ) -> None:
        """Record an error.

        path: the file's path on the volume
        what: the part of the file that was not copied, such as "owner" or "xattr"
        error: the reason
        name, value: the attribute that was lost, if any
        """
        self.count += 1
        text = str(error) if isinstance(error, OverflowError) else reason(error)
        attribute = f" {shown(name)}" if name is not None else ""
        self._kinds[what, _kind(error, text)] += 1
        if len(self._first) < _SHOWN:
            self._first.append(f"{shown(path)}: {what}{attribute}: {text}")
        if self._stream is not None:
            found: dict[str, Any] = json_path(path) | {"what": what, "error": text}
            if name is not None:
                found |= json_name("name", name)
            if value is not None:
                found |= json_bytes("value", value)
            self._stream.write(json_line(found))

    def damaged(self, hole: Hole) -> None:
        """Record a range of metadata items that is unreadable because the volume is damaged."""
        self.count += 1
        self._kinds["damage", str(hole)] += 1
        if self._stream is not None:
            first, last = (str(Key.from_sort_bytes(key)) for key in (hole.first, hole.last))
            found = {"what": "damage", "error": str(hole), "first_key": first, "last_key": last}
            self._stream.write(json_line(found))

    def lost_log(self, text: str) -> None:
        """Record an intent log that cannot be replayed completely."""
        self.count += 1
        self._kinds["damage", text] += 1
        if self._stream is not None:
            self._stream.write(json_line({"what": "damage", "error": text}))

    def fatal(self, text: str) -> None:
        """Record the reason why the copy stopped early."""
        self._fatal = text

    def print_error_summary(self, path: str | None) -> None:
        """Print a summary of the errors on standard error; `path` is the file that lists them, or None."""
        if self._fatal:
            print(f"scoutfs: cp: {self._fatal}; run the same command again to continue", file=sys.stderr)
        if not self.count:
            return
        if path is None:
            print(*(f"scoutfs: cp: {line}" for line in self._first), sep="\n", file=sys.stderr)
            if self.count > len(self._first):
                print("scoutfs: cp: more errors omitted; --errors FILE lists them all", file=sys.stderr)
        where = f", listed in {path}" if path else ""
        errors = "1 error" if self.count == 1 else f"{self.count} errors"
        print(f"scoutfs: cp: {self._done()}; {errors}{where}:", file=sys.stderr)
        for (what, text), count in self._kinds.most_common():
            print(f"  {count:8} {what}: {text}", file=sys.stderr)
        if any(what == "offline" for what, _ in self._kinds):
            print(f"scoutfs: cp: {_OFFLINE_ADVICE}", file=sys.stderr)

    def to_dict(self) -> dict[str, Any]:
        """Return the summary as a JSON object: the counts `copied` and `kept`, and the errors by kind in `not_copied`.

        `error` is the reason why the copy stopped early, or None.
        """
        problems = [{"what": what, "error": text, "count": count} for (what, text), count in self._kinds.most_common()]
        return {
            "copied": self.copied,
            "kept": self.kept,
            "error": self._fatal or None,
            "not_copied": problems,
        }

    def _done(self) -> str:
        kept = f", {self.kept} already existed" if self.kept else ""
        return f"{self.copied} files copied{kept}"


def _kind(error: ScoutfsError | OSError | OverflowError | str, text: str) -> str:
    """Return the text under which the summary groups an error."""
    if isinstance(error, OfflineError):
        return "offline contents"
    if isinstance(error, (OSError, ScoutfsError)) and error.errno:
        return os.strerror(error.errno)
    return text
