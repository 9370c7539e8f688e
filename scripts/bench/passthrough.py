"""Run the pass-through example of pyfuse3, whose path comes first, with fsync and for all users.

The example has no fsync: the kernel is told so once, and syncs nothing from then on.  It also creates files with its
own user ID, so it runs as the owner of its source directory.
"""

import importlib.util
import os
import sys

import pyfuse3


def main() -> None:
    spec = importlib.util.spec_from_file_location("passthroughfs", sys.argv.pop(1))
    assert spec is not None
    assert spec.loader is not None
    example = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(example)

    source = os.stat(sys.argv[1])
    pyfuse3.default_options = pyfuse3.default_options | {"allow_other"}

    class Operations(example.Operations):
        def init(self) -> None:
            os.setegid(source.st_gid)
            os.seteuid(source.st_uid)

        async def fsync(self, fh: int, datasync: bool) -> None:
            os.fsync(fh)

    example.Operations = Operations
    example.main()


if __name__ == "__main__":
    main()
