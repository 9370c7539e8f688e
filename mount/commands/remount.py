"""The implementation of `mount -o remount`.

A remount can change the generic flags, the quorum slot, the shared keys and `recall`; any other change is refused.
mount(8) passes all the options of the fstab entry again, so one that matches its current value is always accepted.
"""

import os
import sys
from dataclasses import replace
from pathlib import Path

from scoutfs.errors import ScoutfsError
from scoutfs.host.mount_table import mounted_at
from scoutfs.host.paths import absolute
from scoutfs.member.orders import Order, Verb, send_order
from scoutfs.mount.host import syscalls
from scoutfs.mount.options import (
    OPTIONS,
    MountFlag,
    MountOptions,
    NumberOption,
    OptionDefinition,
    OptionError,
    check_combination,
    parse_options,
    split_options,
)


def remount(target: str, text: str, options: MountOptions, *, fake: bool = False) -> None:
    """Apply new options to the mount at `target`.

    text, options: the option string, and the result of parsing it
    fake: only check the options, and change nothing

    Raises ScoutfsError if no volume is mounted there, or if a remount cannot make the requested change.
    """
    directory = os.path.realpath(target)
    mounted = mounted_at(directory)
    if mounted is None or not mounted.is_scoutfs:
        raise ScoutfsError(f"{directory}: no ScoutFS volume is mounted here")
    running = parse_options(_read(directory, "options"))
    # Only the kernel shows this option.
    running = replace(running, allow_other="allow_other" in mounted.options.split(","))
    _check_mode(directory, running, options)
    given = {item.partition("=")[0] for item in split_options(text)}
    for option in OPTIONS:
        if option.fixed and given.intersection(option.names):
            _check_unchanged(directory, option, running, options, is_read_only=mounted.is_read_only)
    if running.norecovery and options.is_member:
        check_combination(replace(options, norecovery=True))
    if options.key_file is not None and running.key_file is None and not running.norecovery:
        raise OptionError("key_file cannot be added by a remount: unmount the volume on all hosts first")
    if not fake:
        if not running.norecovery:
            _send_orders(directory, given, options, running)
        syscalls.remount(directory, options.flags & ~MountFlag.REMOUNT)


def _send_orders(directory: str, given: set[str], options: MountOptions, running: MountOptions) -> None:
    """Load the new keys, then change the quorum slot, which may depend on them, and `recall`.  Raises ScoutfsError."""
    control = Path(directory, ".scoutfs")
    done = ""
    if options.key_file is not None:
        send_order(control, Order(Verb.KEYS, path=absolute(options.key_file)), _say)
        done = "the key file was loaded, but the slot was not changed: "
    has_member_process = "member " in _read(directory, "pids")
    keeps_slot = has_member_process and (options.finds_slot or options.slot == running.slot)
    if "quorum_slot_nr" in given and not keeps_slot:
        verb = Verb.AUTO if options.finds_slot else Verb.BE
        order = Order(verb, options.slot if options.is_member else None)
        try:
            send_order(control, order, _say)
        except ScoutfsError as error:
            raise ScoutfsError(f"{done}{error}", error.errno) from error
    if given & {"recall", "norecall"} and options.recall != running.recall:
        send_order(control, Order(Verb.RECALL if options.recall else Verb.NO_RECALL), _say)


def _say(text: str) -> None:
    print(f"mount.scoutfs: {text}", file=sys.stderr)


def _check_mode(directory: str, running: MountOptions, options: MountOptions) -> None:
    """Raise OptionError if the mount cannot switch to the requested access mode."""
    if options.norecovery and not running.norecovery:
        raise OptionError("norecovery cannot be changed by a remount: unmount first")
    if running.read_only and not options.read_only:
        raise OptionError(f"{directory} cannot become writable: unmount it, and mount it without ro and norecovery")


def _check_unchanged(
    directory: str, option: OptionDefinition, running: MountOptions, options: MountOptions, *, is_read_only: bool
) -> None:
    """Raise OptionError if `options` has another value for `option` than the running mount."""
    present = option.value_in(running)
    remedy = "unmount first"
    if isinstance(option, NumberOption):
        file = f"mount_options/{option.name}"
        # Like the kernel module, we omit some numbers from the option string.  Each has a control file instead.
        if not option.shown:
            present = int(_read(directory, file))
        # The control files of a read-only mount are read-only too.
        if option.writable and not is_read_only:
            remedy = f"write to {directory}/.scoutfs/{file}, or {remedy}"
    if change := option.change(option.value_in(options), present):
        wanted, current = change
        raise OptionError(f"{wanted} cannot be changed by a remount (currently {current}): {remedy}")


def _read(directory: str, name: str) -> str:
    """Return the contents of the control file `name` in the mount's `.scoutfs` directory."""
    path = os.path.join(directory, ".scoutfs", name)
    try:
        with open(path, encoding="utf-8", errors="surrogateescape") as file:
            return file.read().removesuffix("\n")
    except OSError as error:
        raise ScoutfsError(f"{path}: {error.strerror}") from error
