"""A Java program with `FileChannel.lock` and mapped files."""

import contextlib
from collections.abc import Iterable, Iterator

from tests.apps.application import Application, Site, run
from tests.apps.programs import SOURCES, dialogue

_RECORD_SIZE = 1024


class Java(Application):
    """`sources/Tokens.java` on all hosts: records in one growing file, written through mappings."""

    packages = ("default-jdk-headless",)

    def prepare(self, site: Site) -> None:
        run("javac", "-d", site.common, SOURCES / "Tokens.java")
        (site.shared / "tokens").write_bytes(bytes(_RECORD_SIZE))

    def work(self, site: Site) -> None:
        with dialogue(*_program(site)) as ask:
            site.repeat(ask)

    @contextlib.contextmanager
    def transaction(self, site: Site, token: str) -> Iterator[None]:
        with dialogue(*_program(site), "pause") as ask:
            ask(token)
            yield
            ask("continue")

    def check(self, site: Site) -> Iterable[str]:
        data = (site.shared / "tokens").read_bytes()
        return data[_RECORD_SIZE:][: int.from_bytes(data[:8], "big") * _RECORD_SIZE].decode().split()


def _program(site: Site) -> list[object]:
    # the hosts share /tmp, where each JVM would keep its counters in a file named by its process ID
    return ["java", "-XX:-UsePerfData", "-cp", site.common, "Tokens", site.shared / "tokens"]
