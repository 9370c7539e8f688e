"""Programs that write their output through a shared mapping: numpy.memmap, and the linkers lld and mold."""

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from tests.apps.application import Application, Site, WrongData, look_at, run
from tests.apps.programs import SOURCES, dialogue

PADDING = 2 << 20
"""Bytes of data in each linked program."""


class Memmap(Application):
    """`sources/tokens_memmap.py` on all hosts: an array for each token, whose lock moves while it is dirty."""

    packages = ("python3-numpy",)

    def prepare(self, site: Site) -> None:
        pass

    def work(self, site: Site) -> None:
        with dialogue(*_memmap(site)) as ask:
            site.repeat(ask, pause=1.0)

    @contextlib.contextmanager
    def transaction(self, site: Site, token: str) -> Iterator[None]:
        with dialogue(*_memmap(site), "pause") as ask:
            ask(token)
            yield
            ask("continue")

    def check(self, site: Site) -> Iterable[str]:
        return run(*_memmap(site), "check").split()


class Linker(Application):
    """A linker on all hosts, beside their listings of its directory.  Each program prints its token."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name, self.packages = name, ("gcc", "libc6-dev", name)

    def prepare(self, site: Site) -> None:
        pass

    def work(self, site: Site) -> None:
        def store(token: str) -> None:
            with self.transaction(site, token):
                look_at(site.shared)

        site.repeat(store, pause=1.0)

    @contextlib.contextmanager
    def transaction(self, site: Site, token: str) -> Iterator[None]:
        source, output = site.local / "main.c", site.shared / f"{token}.new"
        source.write_text(
            f"#include <stdio.h>\n#include <string.h>\nchar data[{PADDING}] = {{[0 ... {PADDING - 2}] = 1}};\n"
            f'int main(void) {{ puts("{token}"); return strlen(data) != {PADDING - 1}; }}\n'
        )
        run("gcc", f"-fuse-ld={self.name}", source, "-o", output)
        with output.open("rb") as file:
            yield
            os.fsync(file.fileno())
        output.rename(output.with_suffix(".done"))
        _sync(site.shared)

    def check(self, site: Site) -> Iterable[str]:
        for program in site.shared.glob("*.done"):
            if run(program).strip() != program.stem:
                raise WrongData(f"{program} prints another token")
            yield program.stem


def _memmap(site: Site) -> list[object]:
    return ["/usr/bin/python3", "-I", SOURCES / "tokens_memmap.py", site.shared]


def _sync(directory: Path) -> None:
    fd = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
