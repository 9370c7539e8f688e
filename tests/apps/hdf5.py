"""HDF5 through h5py, with its file locking."""

import contextlib
import re
import time
from collections.abc import Iterable, Iterator

from tests.apps.application import Application, Placement, Site, run
from tests.apps.programs import SOURCES, dialogue


class HDF5(Application):
    """Writers that read a file and then append to its dataset.

    The crash of a writer can damage an HDF5 file on any filesystem.  So a single writer is a bystander, with readers
    on the other hosts; writers on all hosts get only changes of the members, which also move the server.
    """

    packages = ("python3-h5py", "hdf5-tools")

    def __init__(self, placement: Placement) -> None:
        super().__init__(placement)
        self.survives_crashes = placement is Placement.BYSTANDER

    def prepare(self, site: Site) -> None:
        run(*_program(site), input="")

    def work(self, site: Site) -> None:
        def store(token: str) -> None:
            ask(f"append {token}")
            (site.local / "latest").write_text(token)
            (site.local / "latest").replace(site.common / "latest")

        with dialogue(*_program(site)) as ask:
            site.repeat(store, pause=0.5)

    def watch(self, site: Site) -> None:
        with dialogue(*_program(site)) as ask:
            while True:
                if (site.common / "latest").exists():
                    ask(f"find {(site.common / 'latest').read_text()}")
                time.sleep(0.5)

    @contextlib.contextmanager
    def transaction(self, site: Site, token: str) -> Iterator[None]:
        with dialogue(*_program(site), "pause") as ask:
            ask(f"append {token}")
            yield
            ask("continue")

    def check(self, site: Site) -> Iterable[str]:
        return re.findall(r'"(\d+-\d+)', run("h5dump", site.shared / "tokens.h5"))


def _program(site: Site) -> list[object]:
    return ["/usr/bin/python3", "-I", SOURCES / "tokens_hdf5.py", site.shared / "tokens.h5"]
