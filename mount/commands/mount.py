"""The `mount.scoutfs` command, which is also the helper that mount(8) runs for `-t scoutfs`.

The command line is parsed before the slow imports, so that usage errors are reported immediately.
"""

import gc
import getopt
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field

from scoutfs.errors import ScoutfsError, UsageError
from scoutfs.host.mount_table import FUSE_TYPES, mounted_at
from scoutfs.host.paths import absolute
from scoutfs.host.standard_streams import open_missing_streams
from scoutfs.mount.commands.usage import handle_help_or_version
from scoutfs.mount.host.daemonize import ExitCode, ForegroundReadiness, Readiness, run_in_background
from scoutfs.mount.options import MountFlag, MountOptions, parse_options, split_options

PROGRAM = "mount.scoutfs"

USAGE = """\
usage: mount.scoutfs [-sfnvrw] [-N NAMESPACE] [--foreground] [-o OPTIONS] [-m META] DEVICE DIRECTORY

Mount a ScoutFS volume.  DEVICE is its data device, or its only one; image files work too.

  -o OPTIONS       comma-separated, may be repeated:
                     metadev_path=PATH      the metadata device, if the volume has two devices
                     quorum_slot_nr=N       join as the member for quorum slot N; the default is a client
                     quorum_slot_nr=auto    take the slot that has this host's address, if there is one
                     quorum_slot_nr=none    join as a client; a remount can change the role
                     key_file=FILE          use this key instead of the volume's, see `scoutfs key --help`
                     wait[=SECONDS]         return when the filesystem is usable, fail if that takes longer
                     foreground             stay in the foreground and log to standard error
                     log=FILE               write the log to a file instead of syslog
                     fence=local|agent      fence nodes on this host directly (default), or leave it to an agent
                   and more, see mount.scoutfs(8)
  -f, --fake       check everything, but do not mount
  -s               ignore unknown options
  -n, --no-mtab    do not record the options for mount(8)
  -v, --verbose    print each step
  -m META          like -o metadev_path=META
  -r, -w           like -o ro, -o rw
  -N NAMESPACE     mount in another mount namespace: a PID or a path
  --foreground     like -o foreground
  -h, --help       show this help
  -V, --version    show the version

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


@dataclass
class _Collected:
    """The options seen so far while a command line is being parsed."""

    options: list[str] = field(default_factory=list)
    flags: set[str] = field(default_factory=set)
    namespace: str | None = None


def main(argv: Sequence[str] | None = None) -> int:
    """Run `mount.scoutfs` with the arguments `argv` (default: `sys.argv`).  Return a mount(8) exit status."""
    open_missing_streams()
    arguments = list(sys.argv[1:] if argv is None else argv)
    informed = handle_help_or_version(PROGRAM, USAGE, arguments)
    if informed is not None:
        return informed
    try:
        line = parse_command_line(arguments)
    except UsageError as error:
        print(f"{PROGRAM}: {error}\n{PROGRAM}: see mount.scoutfs --help", file=sys.stderr)
        return ExitCode.USAGE
    try:
        if "remount" in split_options(line.options):
            from scoutfs.mount.commands.kernel_module import TYPE, is_of_module, run_without_helper

            if is_of_module(mounted_at(os.path.realpath(line.directory))):
                flags = ["-f"] if line.fake else []
                return run_without_helper(
                    "mount", *flags, "-t", TYPE, "-o", line.options, "--", line.source, line.directory
                )
        options = parse_options(line.options, sloppy=line.sloppy)
        if options.flags & MountFlag.REMOUNT:
            from scoutfs.mount.commands.remount import remount

            remount(line.directory, line.options, options, fake=line.fake)
            return ExitCode.SUCCESS
    except ScoutfsError as error:
        print(f"{PROGRAM}: {error}", file=sys.stderr)
        return ExitCode.FAILURE
    return _mount(line, options)


def parse_command_line(arguments: Sequence[str]) -> CommandLine:
    """Parse the arguments of `mount.scoutfs`.  Options may follow the operands.  Raises UsageError."""
    try:
        pairs, words = getopt.gnu_getopt(
            list(arguments),
            "o:m:fsnvrwN:t:",
            ["fake", "no-mtab", "verbose", "foreground", "read-only", "rw", "options="],
        )
    except getopt.GetoptError as error:
        raise UsageError(error.msg) from error
    collected = _Collected()
    for option, value in pairs:
        match option:
            case "-o" | "--options":
                collected.options.append(value)
            case "-m":
                collected.options.append(f'metadev_path="{value}"')
            case "-r" | "--read-only":
                collected.options.append("ro")
            case "-w" | "--rw":
                collected.options.append("rw")
            case "--foreground":
                collected.options.append("foreground")
            case "-N":
                collected.namespace = value
            case "-t":
                _check_type(value)
            case _:
                collected.flags.add(option.lstrip("-")[0])
    if len(words) != 2:
        raise UsageError(f"expected a device and a directory, but got {len(words)} arguments")
    source, directory = words
    return CommandLine(
        source=source,
        directory=directory,
        options=",".join(collected.options),
        fake="f" in collected.flags,
        sloppy="s" in collected.flags,
        verbose="v" in collected.flags,
        record="n" not in collected.flags,
        namespace=collected.namespace,
    )


def _check_type(kind: str) -> None:
    # mount(8) passes the type if it contains a dot
    if kind not in ("scoutfs", *FUSE_TYPES):
        raise UsageError(f"-t {kind}: this command mounts only scoutfs")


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
        # Only the child needs these modules.  Importing them creates no garbage, so pause the collector to save time.
        gc.disable()
        from dataclasses import replace

        from scoutfs.mount.commands.requirements import CannotMount, check_installation

        try:
            check_installation()
        except CannotMount as error:
            readiness.failed(ExitCode.SYSTEM, str(error))
            return ExitCode.SYSTEM
        from scoutfs.mount.host.malloc import reuse_freed_memory
        from scoutfs.mount.session.preflight import MountRequest
        from scoutfs.mount.session.setup import run_mount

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
