"""Reads and writes of one large file, as jobs of fio."""

import json
import subprocess
from pathlib import Path

RANDOM = "--bs=4k --time_based --runtime=1 --norandommap --randrepeat=0"
DIRECT = f"{RANDOM} --direct=1 --ioengine=libaio"
TRANSFERS = {
    "sequential write and fsync, MiB": "--rw=write --bs=1M --end_fsync=1 --fallocate=none",
    "sequential read, uncached, MiB": "--rw=read --bs=1M",
    "random read, O_DIRECT, depth 1": f"--rw=randread {DIRECT}",
    "random read, O_DIRECT, depth 16": f"--rw=randread {DIRECT} --iodepth=16",
    "random read, uncached": f"--rw=randread {RANDOM} --fadvise_hint=0",
    "random write, O_DIRECT, depth 16": f"--rw=randwrite {DIRECT} --iodepth=16 --end_fsync=1",
    "70 % reads, 30 % writes, O_DIRECT, depth 16": (
        f"--rw=randrw --rwmixread=70 {DIRECT} --iodepth=16 --fdatasync=30 --end_fsync=1"
    ),
    "overwrite and fdatasync": f"--rw=randwrite {RANDOM} --fdatasync=1",
    "overwrite with O_DSYNC": f"--rw=randwrite {RANDOM} --sync=dsync",
}
"""Options of fio.  The first job makes the file."""
FILE_SIZE = 1 << 30


def fio(directory: Path, options: str) -> float:
    """Return the requests per second of a job."""
    if "--rw=write" in options:
        (directory / "file").unlink(missing_ok=True)
    command = ["fio", "--name=job", f"--filename={directory}/file", f"--size={FILE_SIZE}", "--output-format=json"]
    output = subprocess.run([*command, *options.split()], check=True, capture_output=True, timeout=300).stdout
    (job,) = json.loads(output)["jobs"]
    return (job["read"]["total_ios"] + job["write"]["total_ios"]) * 1000 / job["job_runtime"]
