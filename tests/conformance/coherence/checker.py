"""Seeded choice of steps, and the record of the states that each running read may see."""

import itertools
import math
import os
import random
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from multiprocessing.connection import wait
from pathlib import Path
from typing import NamedTuple

from tests.conformance.coherence.directories import Attributes, after_change, exactly, judge_attributes
from tests.conformance.coherence.model import State, judge, judge_listing, states_of_change, whole_pages
from tests.conformance.coherence.ways import (
    CHANGES,
    LARGEST,
    PAGE,
    READS,
    ROOT,
    SUBDIRECTORY,
    TEMPORARY,
    WAYS,
    Kind,
    Reach,
    Request,
)
from tests.conformance.coherence.worker import CLOSE, ENTER, Failure, Worker

SHORTEST_PAUSE = 0.05
BYSTANDER_SIZES = (0, 10, PAGE, PAGE + 904, 200_001)
CHANGED_FILES = 2
"""Number of changed files that each mount creates."""
READERS = 2
"""Number of workers in each reading mount, in the concurrent mode."""
WRITE_DELAY = 1.0
"""Seconds after which all kernels must know the size that a write has given to a file."""
SHELL = Path("/bin/sh")
"""Source of the programs: a mark replaces the message for an unknown command."""

_NAME_CHANGES = {Kind.REPLACE, Kind.RECREATE, Kind.RENAME, Kind.UNLINK}
_NEW_CONTENTS = {Kind.REWRITE, Kind.REPLACE, Kind.RECREATE}
_ANNOUNCED = {Kind.GROW, Kind.ALLOCATE, Kind.ZERO_AND_ALLOCATE}
_NO_ZEROS = b"\1" + bytes(range(1, 256))
"""Translation of random bytes, so that a hole or padding never equals data."""


class Finding(NamedTuple):
    """Wrong result of a way; the text names seed and step."""

    way: str
    text: str


class Stopped(Exception):
    """The run cannot continue; the findings say why."""


@dataclass
class Report:
    """Number of steps of each way, and the findings."""

    steps: Counter[str] = field(default_factory=Counter)
    findings: list[Finding] = field(default_factory=list)


@dataclass(frozen=True)
class Settings:
    """Settings of a run; times are in seconds.

    ways: names of the reads and changes to use
    timeout: for one step
    trace: receives a line for each step
    root: the parent of the directory is the root of each mount, and nothing else uses it
    """

    seed: int
    ways: Sequence[str]
    longest_pause: float
    timeout: float
    trace: Callable[[str], object]
    root: bool


@dataclass
class _Step:
    """Running request.

    states: for a read, the states of its file so far, by name or number; for a change, those that it causes
    opens: it opens an old handle, so the model must know which file has the name
    files: numbers of the files that a read by name may have opened; they can be renamed and changed before it ends
    attributes: as `states`, for a directory
    """

    request: Request
    text: str
    deadline: float
    opens: bool
    states: dict[str | int, list[State]] = field(default_factory=dict)
    files: set[int | None] = field(default_factory=set)
    attributes: list[Attributes] = field(default_factory=list)


class Checker:
    """One run in a new directory, which `directories` name through each mount."""

    def __init__(self, directories: Sequence[Path], settings: Settings, report: Report) -> None:
        self._directories, self._settings, self._report = directories, settings, report
        self._random = random.Random(settings.seed)
        self._reads = self._shuffled([way for way in settings.ways if way in READS])
        self._changes = self._shuffled([way for way in settings.ways if way in CHANGES])
        self._workers: list[Worker] = []
        self._running: dict[Worker, _Step] = {}
        self._names: dict[str, int | None] = {}
        self._contents: dict[int, bytes] = {}
        self._sizes_due: dict[int, list[tuple[float, int]]] = defaultdict(list)
        """For each file, the times from which all kernels must have at least a size."""
        self._attributes: dict[str, Attributes] = {}
        self._subdirectories: dict[str, list[str]] = defaultdict(list)
        self._history: dict[int, list[str]] = defaultdict(list)
        self._suspects: list[str] = []
        self._numbers, self._file_numbers = itertools.count(1), itertools.count(1)

    def run_sequentially(self, goes_on: Callable[[], bool]) -> None:
        """Run rounds of changes and reads, one step at a time.  Raises Stopped."""
        self._set_up(range(len(self._directories)))
        while goes_on():
            self._replace_suspects()
            for _ in range(self._random.choice((1, 1, 2, 3))):
                name = self._start_change(self._random.randrange(len(self._workers)))
                self._finish_all()
            pause = self._pause() if self._random.random() < 0.4 else 0
            # The first access after a change refreshes caches, and later ones use them: so repeat mount and file.
            for _ in range(2):
                index = self._random.randrange(len(self._workers))
                for _ in range(self._random.randint(3, 12)):
                    if self._random.random() < 0.15:
                        time.sleep(pause)
                    self._start_read(index, name)
                    self._finish_all()
                name = self._random.choice(list(self._names))
            self._close_some(self._random.randrange(len(self._workers)))

    def run_concurrently(self, goes_on: Callable[[], bool]) -> None:
        """Keep one worker busy with changes, and those of the other mounts with reads.  Raises Stopped."""
        mounts = list(range(len(self._directories)))
        self._random.shuffle(mounts)
        self._set_up([mounts[0], *READERS * (mounts[1:] or mounts)])
        while goes_on():
            self._replace_suspects()
            name = self._start_change(0)
            # Reads go on during the change, and sometimes during a pause after it.
            end = time.monotonic() + (self._pause() if self._random.random() < 0.1 else 0)
            while self._workers[0] in self._running or time.monotonic() < end:
                for index, worker in enumerate(self._workers):
                    if index and worker not in self._running:
                        self._start_read(index, self._random.choice([name, self._random.choice(list(self._names))]))
                self._finish_some()
            if self._random.random() < 0.2:
                self._finish_all()
                self._close_some(self._random.randrange(len(self._workers)))
        self._finish_all()

    def close(self) -> None:
        """End the workers."""
        for worker in self._workers:
            worker.kill()

    # -- choice of steps ---------------------------------------------------------------------------------------------

    def _set_up(self, mounts: Sequence[int]) -> None:
        for mount in mounts:
            self._workers.append(Worker(mount))
            self._enter(len(self._workers) - 1)
        # A mount takes consecutive inode numbers, so the files of each mount share a lock.
        for mount in sorted(set(mounts)):
            files = {f"bystander-{mount}-{size}": self._data(size) for size in BYSTANDER_SIZES}
            files |= {f"file-{mount}-{number}": self._data(self._length()) for number in range(CHANGED_FILES)}
            files |= {f"{role}-{mount}-program": self._program() for role in ("bystander", "file")}
            for name, data in files.items():
                self._names[name] = None
                self._require(mounts.index(mount), Request("recreate", name, data=data))
        for name in (SUBDIRECTORY, ROOT) if self._settings.root else (SUBDIRECTORY,):
            self._require(0, _of_directory("directory-stat", name))

    def _shuffled(self, ways: list[str]) -> Iterator[str]:
        """Yield ways without end, all of them equally often."""
        while True:
            yield from self._random.sample(ways, len(ways))

    def _pause(self) -> float:
        longest = self._settings.longest_pause
        return longest and math.exp(self._random.uniform(math.log(SHORTEST_PAUSE), math.log(longest)))

    def _length(self) -> int:
        return self._random.choice(
            (PAGE, 2 * PAGE, *(self._random.randint(1, top) for top in (20, PAGE, 20_000, 150_000)))
        )

    def _data(self, length: int) -> bytes:
        return self._random.randbytes(length).translate(_NO_ZEROS)

    def _program(self) -> bytes:
        mark = b"<%07d>" % self._random.randrange(10**7)
        return SHELL.read_bytes().replace(b"not found", mark) + self._data(self._random.randrange(2 * PAGE))

    def _targets(self, index: int, way: str, names: list[str]) -> Iterator[Request]:
        """Yield requests without a range for the files to try in turn; mostly those with old handles come first."""
        if WAYS[way].old and self._random.random() < 0.8:
            named = {file: name for name, file in self._names.items()}
            held = [key[0] for key in self._workers[index].held if key == WAYS[way].key(key[0])]
            self._random.shuffle(held)
            for file in sorted(held, key=lambda file: named.get(file) != names[0]):
                if file in self._contents:
                    yield Request(way, named.get(file, ""), file)
        for name in names:
            file = self._names[name]
            if file is not None or not WAYS[way].old:
                yield Request(way, name, file or 0)

    def _start_read(self, index: int, preferred: str) -> None:
        way = next(self._reads)
        stats = [one for one in self._settings.ways if WAYS[one].kind is Kind.ATTRIBUTES]
        if preferred in self._attributes and stats and self._random.random() < 0.5:
            way = self._random.choice(stats)
        kind = READS[way].kind
        if kind is Kind.ATTRIBUTES:
            name = preferred if preferred in self._attributes else self._random.choice(list(self._attributes))
            self._start(index, _of_directory(way, name))
            return
        if kind is Kind.NAMES:
            self._start(index, Request(way, "."))
            return
        names = [preferred] * (preferred in self._names) + self._random.sample(list(self._names), len(self._names))
        if kind is Kind.OUTPUT or READS[way].flags not in (None, 0):
            # A program cannot run while it is open for writing.
            names = [name for name in names if name.endswith("program") == (kind is Kind.OUTPUT)]
        for request in self._targets(index, way, names):
            limit = self._limit(index, request)
            if limit and not self._conflicts(index, request):
                size = len(self._contents.get(request.file, b""))
                offset = self._random.choice((0, 0, 0, max(0, size - 5), size, self._random.randint(0, size)))
                length = self._random.choice((LARGEST, LARGEST, 65536, self._length()))
                if READS[way].is_direct:
                    offset, length = offset - offset % PAGE, whole_pages(length)
                offset = offset if offset < limit else 0
                self._start(index, request._replace(offset=offset, length=min(length, limit - offset)))
                return

    def _limit(self, index: int, request: Request) -> int:
        """Return the end of the bytes that a request may access."""
        way = WAYS[request.way]
        if way.reach is Reach.ANY:
            return LARGEST
        size = len(self._contents.get(request.file, b""))
        if way.reach is Reach.KNOWN and (known := self._known_size(index, request)) < size:
            return known
        return whole_pages(size) if request.way in READS else size

    def _known_size(self, index: int, request: Request) -> int:
        """Return the size that the kernel must have at least, if the way sends no request."""
        way, size, now = WAYS[request.way], len(self._contents.get(request.file, b"")), time.monotonic()
        held = self._workers[index].held.get(way.key(request.file), size) if way.old else size
        return max([held, *(size for due, size in self._sizes_due[request.file] if due <= now)])

    def _start_change(self, index: int) -> str:
        """Start a change and return the name of its file."""
        names = [name for name in self._names if name.startswith("file")]
        while True:
            # Other ways may need a file that the chosen ones cannot make.
            for way in (next(self._changes), "rename-over"):
                if CHANGES[way].kind is Kind.DIRECTORY:
                    return self._start_directory_change(index, way)
                for target in self._targets(index, way, self._random.sample(names, len(names))):
                    request = self._change_of(index, target)
                    if request is not None:
                        while self._conflicts(index, request):
                            self._finish_some()
                        self._start(index, request)
                        return request.target or request.name or names[0]

    def _start_directory_change(self, index: int, way: str) -> str:
        name = ROOT if way == "refused-umount" else self._random.choice(list(self._attributes))
        made = self._subdirectories[name]
        if way == "directory-rmdir" and not made:
            way = "directory-mkdir"
        request = _of_directory(way, name)
        match way:
            case "directory-utime":
                request = request._replace(length=self._random.randrange(10**18))
            case "directory-chmod":
                request = request._replace(length=0o700 | self._random.randrange(0o100))
            case "directory-chown":
                uid, gid = (os.geteuid(), os.getegid()) if os.geteuid() else self._random.sample(range(1000), 2)
                request = request._replace(length=uid, offset=gid)
            case "directory-rmdir":
                request = request._replace(target=made.pop())
            case "directory-mkdir" | "directory-create":
                request = request._replace(target=f"{name}/{self._directories[0].name}-{next(self._file_numbers)}")
                made += [request.target] * (way == "directory-mkdir")
        self._start(index, request)
        return name

    def _change_of(self, index: int, request: Request) -> Request | None:
        """Return the request with its range and data, or None if the way does not apply to the file."""
        way, is_program = CHANGES[request.way], request.name.endswith("program")
        if way.kind in _NEW_CONTENTS and (request.file or way.kind is not Kind.REWRITE):
            return request._replace(data=self._program() if is_program else self._data(self._length()))
        if is_program or not request.file or request.name.startswith("bystander"):
            return None
        size, length = len(self._contents[request.file]), self._length()
        offset = self._random.choice((size, self._random.randint(0, size), size + self._random.randrange(3 * PAGE)))
        match way.kind:
            case Kind.RENAME:
                others = [name for name in self._names if name.startswith("file") and not name.endswith("program")]
                return request._replace(target=self._random.choice([name for name in others if name != request.name]))
            case Kind.SHRINK:
                sizes = (0, size - 1, (size - 1) // PAGE * PAGE, self._random.randint(0, size))
                return request._replace(length=self._random.choice(sizes)) if size else None
            case Kind.GROW:
                offset, length = 0, size + length
            case Kind.APPEND:
                offset = size
            case Kind.ZERO | Kind.ZERO_AND_ALLOCATE:
                offset = self._random.choice((offset, offset // 2, offset // 2 // PAGE * PAGE))
            case Kind.OVERWRITE:
                limit = min(size, self._limit(index, request))
                if not limit:
                    return None
                offset = self._random.choice((0, limit - 1, self._random.randrange(limit)))
                length = min(length, limit - offset)
        if way.is_direct:
            offset, length = offset - offset % PAGE, whole_pages(length)
        if offset + length > LARGEST - PAGE:
            return None
        writes = way.kind in (Kind.OVERWRITE, Kind.EXTEND, Kind.APPEND)
        return request._replace(offset=offset, length=length, data=self._data(length) if writes else b"")

    def _conflicts(self, index: int, request: Request) -> bool:
        """Return True if the result of a read would be unspecified beside a change; `request` is one of the two."""
        for step in self._running.values():
            if (request.way in READS) == (step.request.way in READS):
                continue
            read, change = (request, step.request) if request.way in READS else (step.request, request)
            if not (read.file and read.file == change.file) and read.name not in {change.name, change.target} - {""}:
                continue
            opens = self._opens(index, read) if read is request else step.opens
            way, kind = READS[read.way], CHANGES[change.way].kind
            if way.kind is Kind.OUTPUT and kind is not Kind.REPLACE:
                return True
            if kind in _NAME_CHANGES and opens:
                return True
            if way.reach is not Reach.ANY and kind in {Kind.SHRINK, Kind.REWRITE, *_NAME_CHANGES}:
                return True
        return False

    def _opens(self, index: int, request: Request) -> bool:
        way = WAYS.get(request.way)
        return way is not None and way.old and way.key(request.file) not in self._workers[index].held

    def _close_some(self, index: int) -> None:
        """Close the old handles of some files: a file without any is cached in other ways."""
        worker, named = self._workers[index], set(self._names.values())
        for file in sorted({key[0] for key in worker.held}):
            if self._random.random() < (0.1 if file in named else 0.5):
                worker.held = {key: size for key, size in worker.held.items() if key[0] != file}
                self._start(index, Request(CLOSE, "", file))
                self._finish_all()
        used = named | {key[0] for worker in self._workers for key in worker.held}
        for file in self._contents.keys() - used:
            del self._contents[file]
            self._history.pop(file, None)
            self._sizes_due.pop(file, None)

    def _replace_suspects(self) -> None:
        """Replace changed files after a finding, so that one lost change is not reported by all later reads."""
        while self._suspects:
            self._finish_all()
            name = self._suspects.pop()
            data = self._program() if name.endswith("program") else self._data(self._length())
            self._require(0, Request("recreate", name, self._names[name] or 0, data=data))

    # -- running steps -----------------------------------------------------------------------------------------------

    def _enter(self, index: int) -> None:
        self._require(index, Request(ENTER, str(self._directories[self._workers[index].mount])))

    def _require(self, index: int, request: Request) -> None:
        """Run a step without which the run cannot continue."""
        worker = self._workers[index]
        self._start(index, request)
        self._await([worker])
        if isinstance(self._finish(worker, restart=False), Failure):
            raise Stopped

    def _start(self, index: int, request: Request) -> None:
        worker = self._workers[index]
        words = f"{request.way} of {request.name or 'a deleted file'}{request.target and f' to {request.target}'}"
        extent = f"offset {request.offset}, length {request.length or len(request.data)}"
        text = f"step {next(self._numbers)}, mount {worker.mount}: {words} ({extent})"
        self._settings.trace(text)
        step = _Step(request, text, time.monotonic() + self._settings.timeout, self._opens(index, request))
        if step.opens:
            worker.held[WAYS[request.way].key(request.file)] = len(self._contents.get(request.file, b""))
        if request.file < 0:
            self._expect_attributes(step)
        elif request.way in CHANGES:
            step.states = self._states_of_change(request)
            for other in self._running.values():
                other.files |= {other.request.file, self._names.get(other.request.name)}
                _add_states(other, step)
        elif request.way in READS:
            step.states = {subject: [self._state(subject)] for subject in self._subjects(request)}
            way = READS[request.way]
            if way.old and way.may_end_early and not step.opens:
                for states in step.states.values():
                    states.insert(0, (states[0] or b"")[: self._known_size(index, request)])
            for other in self._running.values():
                _add_states(step, other)
        self._running[worker] = step
        worker.connection.send(request)

    def _expect_attributes(self, step: _Step) -> None:
        """Record what a step on a directory may see, or lets concurrent reads see."""
        request = step.request
        others = [other for other in self._running.values() if other.request.file == request.file]
        if request.way in CHANGES:
            step.attributes = [after_change(self._attributes[request.name], request, time.time_ns())]
            for other in others:
                other.attributes += step.attributes
        elif request.name in self._attributes:
            changed = [other.attributes[0] for other in others if other.request.way in CHANGES]
            step.attributes = [self._attributes[request.name], *changed]

    def _subjects(self, read: Request) -> list[str | int]:
        if READS[read.way].kind is Kind.NAMES:
            return [*self._names, TEMPORARY]
        return [read.file if READS[read.way].old else read.name]

    def _state(self, subject: str | int) -> State:
        return self._contents.get((self._names.get(subject) if isinstance(subject, str) else subject) or 0)

    def _states_of_change(self, request: Request) -> dict[str | int, list[State]]:
        kind, before = CHANGES[request.way].kind, self._state(request.file)
        states: dict[str | int, list[State]] = {request.name: states_of_change(kind, request, before)}
        if kind not in _NAME_CHANGES:
            states[request.file] = states[request.name]
        elif kind is Kind.RENAME:
            states[request.target] = [before]
        elif kind is Kind.REPLACE:
            states[TEMPORARY] = [request.data, None]
        return states

    def _finish_all(self) -> None:
        while self._running:
            self._finish_some()

    def _finish_some(self) -> None:
        if self._running:
            self._finish(self._await(list(self._running)))

    def _await(self, workers: list[Worker]) -> Worker:
        """Return the worker with the oldest step that has a reply.  Raises Stopped after the deadline of a step."""
        ready = wait([worker.connection for worker in workers], self._running[workers[0]].deadline - time.monotonic())
        if workers[0].connection in ready or time.monotonic() < self._running[workers[0]].deadline:
            return next(worker for worker in workers if worker.connection in ready)
        for worker in workers:
            if worker.connection not in ready:
                self._note(self._running[worker], f"no result within {self._settings.timeout:g} s: {worker.stack()}")
        raise Stopped

    def _finish(self, worker: Worker, *, restart: bool = True) -> object:
        """Judge the reply of a worker, bring the model up to date, and return the reply."""
        step, result = self._running.pop(worker), worker.receive()
        request = step.request
        self._report.steps[request.way] += 1
        if request.way not in READS:
            wrong = result.text if isinstance(result, Failure) else None
        elif READS[request.way].kind is Kind.ATTRIBUTES:
            wrong = judge_attributes(result, step.attributes) if step.attributes else None
            if isinstance(result, dict) and not wrong and len(step.attributes) < 2:
                # All mounts must show the same times from now on.
                self._attributes[request.name] = exactly(result)
        elif READS[request.way].kind is Kind.NAMES:
            wrong = judge_listing(result, {str(name): states for name, states in step.states.items()})
        else:
            wrong = judge(READS[request.way].kind, request, result, *step.states.values())
        if wrong:
            self._note(step, wrong)
        if request.way in CHANGES:
            self._apply(step)
        if isinstance(result, Failure) and step.opens:
            del worker.held[WAYS[request.way].key(request.file)]
        if isinstance(result, Failure) and result.errno is None and restart:
            index = self._workers.index(worker)
            worker.kill()
            self._workers[index] = Worker(worker.mount)
            self._enter(index)
        return result

    def _apply(self, step: _Step) -> None:
        request, kind = step.request, CHANGES[step.request.way].kind
        file = next(self._file_numbers) if kind in (Kind.REPLACE, Kind.RECREATE) else request.file
        self._history[file] = [*self._history[file][-2:], step.text]
        if kind is Kind.DIRECTORY:
            self._attributes[request.name] = step.attributes[0]
            return
        after = step.states[request.name][-1]
        if kind in _NAME_CHANGES:
            self._names[request.name] = None if after is None else file
        if kind is Kind.RENAME:
            self._names[request.target] = file
        if after is not None:
            at_once = kind in _ANNOUNCED and len(after) > len(self._contents[file])
            self._contents[file] = after
            smallest = min(len(state or b"") for state in step.states[request.name])
            self._sizes_due[file] = [(due, min(size, smallest)) for due, size in self._sizes_due[file][-20:]]
            self._sizes_due[file].append((time.monotonic() + (0 if at_once else WRITE_DELAY), len(after)))
            for worker in self._workers:
                worker.held.update({key: min(size, smallest) for key, size in worker.held.items() if key[0] == file})

    def _note(self, step: _Step, wrong: str) -> None:
        request = step.request
        changes = [f"after {text}" for text in self._history.get(request.file, [])]
        changes += [f"during {other.text}" for other in self._running.values() if other.request.way in CHANGES]
        text = "\n    ".join([f"seed {self._settings.seed}, {step.text}: {wrong}", *changes])
        self._report.findings.append(Finding(request.way, text))
        names = {request.name, request.target} | {name for name, file in self._names.items() if file == request.file}
        self._suspects += sorted(name for name in names if name.startswith("file"))


def _of_directory(way: str, name: str) -> Request:
    """Return a request for a directory; these have negative numbers."""
    return Request(way, name, -1 if name == ROOT else -2)


def _add_states(read: _Step, change: _Step) -> None:
    """Let a read see the states that a concurrent change causes."""
    if read.request.way in READS and change.request.way in CHANGES:
        is_listing = READS[read.request.way].kind is Kind.NAMES
        replaces = CHANGES[change.request.way].kind in _NAME_CHANGES
        for subject in read.states.keys() & change.states.keys():
            # For a listing, a rename removes the entry that it replaces.
            read.states[subject] += [*([None] if is_listing and replaces else []), *change.states[subject]]
        name = read.request.name
        if name in read.states and name not in change.states and change.request.file in read.files:
            read.states[name] += change.states.get(change.request.file, [])
