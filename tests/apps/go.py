"""A Go program, whose runtime sends signals to threads in system calls."""

import contextlib
from collections.abc import Iterable, Iterator

from tests.apps.application import Application, Site, run
from tests.apps.programs import SOURCES, dialogue


class Go(Application):
    """`sources/tokens.go` on all hosts: records in one file, under a flock that `close` releases."""

    packages = ("golang-go",)

    def prepare(self, site: Site) -> None:
        run("env", f"GOCACHE={site.local}/cache", "go", "build", "-o", site.common / "tokens", SOURCES / "tokens.go")
        (site.shared / "tokens").touch()

    def work(self, site: Site) -> None:
        with dialogue(site.common / "tokens", site.shared) as ask:
            site.repeat(ask)

    @contextlib.contextmanager
    def transaction(self, site: Site, token: str) -> Iterator[None]:
        with dialogue(site.common / "tokens", site.shared, "pause") as ask:
            ask(token)
            yield
            ask("continue")

    def check(self, site: Site) -> Iterable[str]:
        return (site.shared / "tokens").read_text().split()
