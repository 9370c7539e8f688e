"""Recognition of backups and other scans of the whole volume, whose opens are not uses (spec 08 §4.1).  Pure.

A scan may consist of many processes, so it is told by its user.  While a user keeps opening files, the first use of
each file belongs to the first *pass*, the second use to the second pass, and so on.  A pass that covers most files of
the volume is a scan.  The files that the same user really works with get further uses, in passes that stay small.
Times are seconds since 1970.
"""

PAUSE = 600.0
"""Seconds without a new use after which a user's passes start anew."""
LONGEST = 2 * 86400.0
"""Seconds after which they start anew in any case.  A busy server would otherwise become a scan some day."""
FILES_MIN = 16
"""Number of files below which a pass is no scan, however few the volume has."""
PASSES_MAX = 32
"""Number of passes that are told apart.  All further uses of a file are real ones."""
USERS_MAX = 1000


class Pass:
    """Set of uses by one user, at most one for each file.

    files: its size
    used_at: time of its latest use
    is_scan: it has been found to cover most files
    """

    __slots__ = ("files", "is_scan", "number", "series", "used_at")

    def __init__(self, series: _Series, number: int) -> None:
        self.series = series
        self.number = number
        self.files = 0
        self.used_at = 0.0
        self.is_scan = False


class _Series:
    """Passes of one user."""

    def __init__(self, now: float) -> None:
        self.began = now
        self.used_at = now
        self.passes: list[Pass] = []


class VolumeScans:
    """The passes of a node's users.

    scanned: time of the latest use by a scan, or 0
    suspects: passes that wait for `judge`
    """

    def __init__(self) -> None:
        self.scanned = 0.0
        self.suspects: set[Pass] = set()
        self._series: dict[int, _Series] = {}
        self._total = 0

    def add(self, uid: int, earlier: Pass | None, now: float) -> Pass:
        """Count a use of a file whose previous use was in the pass `earlier`, and return its pass."""
        series = self._series.get(uid)
        if series is None or not (0 <= now - series.used_at < PAUSE and now - series.began < LONGEST):
            self._series.pop(uid, None)
            series = self._series[uid] = _Series(now)
            if len(self._series) > USERS_MAX:
                del self._series[next(iter(self._series))]
        series.used_at = now
        number = min(earlier.number + 1, PASSES_MAX) if earlier is not None and earlier.series is series else 0
        if number == len(series.passes):
            series.passes.append(Pass(series, number))
        current = series.passes[number]
        if number < PASSES_MAX:
            current.files += 1
            current.used_at = now
            if current.is_scan:
                self.scanned = now
            elif current.files == FILES_MIN or current.files > max(FILES_MIN, self._total // 2):
                self.suspects.add(current)
        return current

    def judge(self, total: int) -> None:
        """Decide on the suspects, given the current number of inodes in the volume."""
        self._total = total
        for suspect in self.suspects:
            if suspect.files > total // 2:
                suspect.is_scan = True
                self.scanned = max(self.scanned, suspect.used_at)
        self.suspects.clear()
