"""The `mount.scoutfs` command, which is also the helper that mount(8) runs for `-t scoutfs`.

The command line is parsed before the slow imports, so that usage errors are reported immediately.
"""

import argparse
import gc
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace

from scoutfs.errors import ScoutfsError
from scoutfs.host.mount_table import FUSE_TYPES, mounted_at
from scoutfs.host.paths import absolute
from scoutfs.host.standard_streams import open_missing_streams
from scoutfs.mount.host.daemonize import ExitCode, ForegroundReadiness, Readiness, run_in_background
from scoutfs.mount.options import MountFlag, MountOptions, parse_options, split_options
from scoutfs.tools.arguments import output_lost
from scoutfs.tools.parser import CommandParser
lazy from scoutfs.mount.commands.kernel_module import TYPE, is_of_module, run_without_helper
lazy from scoutfs.mount.commands.remount import remount
lazy from scoutfs.mount.commands.requirements import CannotMount, check_installation
lazy from scoutfs.mount.host.malloc import reuse_freed_memory
lazy from scoutfs.mount.session.preflight import MountRequest
lazy from scoutfs.mount.session.setup import run_mount

PROGRAM = "mount.scoutfs"

_USAGE = "%(prog)s [-sfnvrw] [-N NAMESPACE] [--foreground] [-o OPTIONS] [-m META] DEVICE DIRECTORY"
_EPILOG = """\
mount options, with more in mount.scoutfs(8):
  metadev_path=PATH      the metadata device, if the volume has two devices
  quorum_slot_nr=N       join as the member for quorum slot N; the default is a client
  quorum_slot_nr=auto    take the slot that has this host's address, if there is one
  quorum_slot_nr=none    join as a client; a remount can change the role
  key_file=FILE          use this key instead of the volume's, see `scoutfs key --help`
  wait[=DURATION]        return when the filesystem is usable, fail if that takes longer
  foreground             stay in the foreground and log to standard error
  log=FILE               write the log to a file instead of syslog
  fence=local|agent      fence nodes on this host directly (default), or leave it to an agent

examples:
  mount.scoutfs -o quorum_slot_nr=0 /dev/lun /mnt/scoutfs
  mount.scoutfs -o quorum_slot_nr=0 volume.img /mnt/scoutfs
  mount -t scoutfs -o metadev_path=/dev/meta /dev/data /mnt/scoutfs

exit status: 0 mounted, 1 usage error or not permitted, 2 system error, 4 internal error, 8 interrupted,
16 mounted but not recorded for mount(8), 32 refused or failed
"""


@dataclass(frozen=True, slots=True)
class CommandLine:
    """The parsed command line of `mount.scoutfs`.

    options: the arguments of all -o options, joined with commas
    fake: check everything, but do not mount (-f)
    sloppy: ignore unknown mount options (-s)
    record: record the mount options in utab (turned off by -n)
    namespace: PID or path of the mount namespace to mount in (-N)
    """

    source: str
    directory: str
    options: str = ""
    fake: bool = False
    sloppy: bool = False
    verbose: bool = False
    record: bool = True
    namespace: str | None = None


def main(argv: Sequence[str] | None = None) -> int:
    """Run `mount.scoutfs` with the arguments `argv` (default: `sys.argv`).  Return a mount(8) exit status."""
    open_missing_streams()
    try:
        line = parse_command_line(sys.argv[1:] if argv is None else argv)
    except SystemExit as end:
        return int(end.code or 0)
    except OSError as error:
        output_lost(PROGRAM, error)
        return ExitCode.USAGE
    try:
        if "remount" in split_options(line.options) and is_of_module(mounted_at(os.path.realpath(line.directory))):
            flags = ["-f"] if line.fake else []
            return run_without_helper(
                "mount", *flags, "-t", TYPE, "-o", line.options, "--", line.source, line.directory
            )
        options = parse_options(line.options, sloppy=line.sloppy)
        if options.flags & MountFlag.REMOUNT:
            remount(line.directory, line.options, options, fake=line.fake)
            return ExitCode.SUCCESS
    except ScoutfsError as error:
        print(f"{PROGRAM}: {error}", file=sys.stderr)
        return ExitCode.FAILURE
    return _mount(line, options)


def parse_command_line(arguments: Sequence[str]) -> CommandLine:
    """Parse the arguments of `mount.scoutfs`.  Exits after a usage error, --help or --version."""
    description = "Mount a ScoutFS volume."
    parser = CommandParser(PROGRAM, usage=_USAGE, description=description, epilog=_EPILOG, usage_status=ExitCode.USAGE)
    parser.add_version("-V", "--version", prefix=f"{PROGRAM} from ")
    add = parser.add_argument
    add("source", metavar="DEVICE", help="data device of the volume, or its only one; image files work too")
    add("directory", metavar="DIRECTORY", help="mount point")
    add("-o", "--options", action="append", default=[], help="mount options, separated by commas; may be repeated")
    metadev = 'metadev_path="{}"'.format
    add("-m", dest="options", metavar="META", action="append", type=metadev, help="like -o metadev_path=META")
    for names, option in (["-r", "--read-only"], "ro"), (["-w", "--rw"], "rw"), (["--foreground"], "foreground"):
        add(*names, dest="options", action="append_const", const=option, help=f"like -o {option}")
    add("-f", "--fake", action="store_true", help="check everything, but do not mount")
    add("-s", dest="sloppy", action="store_true", help="ignore unknown options")
    add("-n", "--no-mtab", action="store_true", help="do not record the options for mount(8)")
    add("-v", "--verbose", action="store_true", help="print each step")
    add("-N", dest="namespace", help="mount in another mount namespace: a PID or a path")
    # mount(8) passes the type if it contains a dot
    add("-t", choices=("scoutfs", *FUSE_TYPES), help=argparse.SUPPRESS)
    args = parser.parse(arguments)
    options = ",".join(args.options)
    return CommandLine(
        args.source, args.directory, options, args.fake, args.sloppy, args.verbose, not args.no_mtab, args.namespace
    )


def _mount(line: CommandLine, options: MountOptions) -> int:
    # The child process changes its working directory, so all paths must be absolute.
    try:
        source = absolute(line.source)
        directory = absolute(line.directory)
        metadev_path = options.metadev_path and absolute(options.metadev_path)
        log = options.log and absolute(options.log)
        key_file = options.key_file and absolute(options.key_file)
    except ScoutfsError as error:
        print(f"{PROGRAM}: {error}", file=sys.stderr)
        return ExitCode.FAILURE

    def run(readiness: Readiness) -> int:
        # The check imports the code of the mount.  That creates no garbage, so pause the collector to save time.
        gc.disable()
        try:
            check_installation()
        except CannotMount as error:
            readiness.failed(ExitCode.SYSTEM, str(error))
            return ExitCode.SYSTEM
        gc.enable()
        if not options.norecovery:
            reuse_freed_memory()  # before the first thread, which would get an arena of its own

        request = MountRequest(
            source,
            directory,
            replace(options, metadev_path=metadev_path, log=log, key_file=key_file),
            fake=line.fake,
            verbose=line.verbose,
            record=line.record,
            namespace=line.namespace,
        )
        return run_mount(request, readiness)

    if options.foreground or line.fake:
        try:
            return run(ForegroundReadiness(PROGRAM))
        except KeyboardInterrupt:
            return ExitCode.INTERRUPTED
    return run_in_background(PROGRAM, run)


if __name__ == "__main__":
    sys.exit(main())
