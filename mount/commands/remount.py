"""The implementation of `mount -o remount`.

A remount can change the generic flags, the quorum slot and the shared keys; any other change is refused.  mount(8)
passes all the options of the fstab entry again, so an option that matches its current value is always accepted.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from scoutfs.errors import ScoutfsError
from scoutfs.host.mount_table import mounted_at
from scoutfs.host.paths import absolute
from scoutfs.member.orders import Order, Verb, send_order
from scoutfs.mount.host import syscalls
from scoutfs.mount.options import (
    NUMBERS,
    MountFlag,
    MountOptions,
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
    _check_mode(directory, running, options)
    given = {item.partition("=")[0] for item in split_options(text)}
    for name in NUMBERS:
        if name in given and name != "quorum_slot_nr":
            _check_number(directory, name, running, options.numbers[name], is_read_only=mounted.is_read_only)
    others_may = "allow_other" in mounted.options.split(",")
    for wanted, present in _non_numeric_options(given, options, running, others_may=others_may):
        if wanted != present:
            raise OptionError(f"{wanted} cannot be changed by a remount (currently {present}): unmount first")
    if running.norecovery and options.is_member:
        check_combination(replace(options, norecovery=True))
    if options.key_file is not None and running.key_file is None and not running.norecovery:
        raise OptionError("key_file cannot be added by a remount: unmount the volume on all hosts first")
    if not fake:
        if not running.norecovery:
            _send_orders(directory, given, options, running)
        syscalls.remount(directory, options.flags & ~MountFlag.REMOUNT)


def _send_orders(directory: str, given: set[str], options: MountOptions, running: MountOptions) -> None:
    """Load the new keys, then change the quorum slot, which may depend on those keys.  Raises ScoutfsError."""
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


def _say(text: str) -> None:
    print(f"mount.scoutfs: {text}", file=sys.stderr)


def _check_mode(directory: str, running: MountOptions, options: MountOptions) -> None:
    """Raise OptionError if the mount cannot switch to the requested access mode."""
    if options.norecovery and not running.norecovery:
        raise OptionError("norecovery cannot be changed by a remount: unmount first")
    if running.read_only and not options.read_only:
        raise OptionError(f"{directory} cannot become writable: unmount it, and mount it without ro and norecovery")


def _check_number(directory: str, name: str, running: MountOptions, value: int, *, is_read_only: bool) -> None:
    option = NUMBERS[name]
    # Like the kernel module, we omit some options from the option string.  Each of them has a control file instead.
    present = running.numbers[name] if option.shown else int(_read(directory, f"mount_options/{name}"))
    if value == present:
        return
    # the control files of a read-only mount are read-only too
    may_write = option.writable and not is_read_only
    remedy = f"write to {directory}/.scoutfs/mount_options/{name}, or " if may_write else ""
    raise OptionError(f"{name}={value} cannot be changed by a remount (currently {present}): {remedy}unmount first")


def _non_numeric_options(
    given: set[str], options: MountOptions, running: MountOptions, *, others_may: bool
) -> Iterator[tuple[str, str]]:
    """Yield (requested value, current value), both as text, for the non-numeric options of a remount."""
    if given & {"acl", "noacl"}:
        yield _switch("acl", on=options.acl), _switch("acl", on=running.acl)
    if given & {"allow_other", "noallow_other"}:
        yield _switch("allow_other", on=options.allow_other is True), _switch("allow_other", on=others_may)
    if "local_lock" in given and not running.local_lock:
        yield "local_lock", "not set"
    if "user_archive" in given and not running.user_archive:
        yield "user_archive", "not set"
    if options.archive_group not in (None, running.archive_group):
        yield f"archive_group={options.archive_group}", "not set" if running.archive_group is None else "another group"
    if "on_fence" in given and options.rejoins != running.rejoins:
        yield f"on_fence={'rejoin' if options.rejoins else 'stay'}", "rejoin" if running.rejoins else "stay"
    if options.lost_lock_signal not in (None, running.lost_lock_signal):
        yield "lost_lock_signal", "not set" if running.lost_lock_signal is None else running.lost_lock_signal.name
    if "fence" in given:
        yield _fence(options), _fence(running)
    if options.metadev_path is not None:
        wanted = options.metadev_path
        present = running.metadev_path
        if present is None:
            yield f"metadev_path={wanted}", "a volume on one device"
        # the same device may have another name now
        elif os.path.realpath(wanted) != os.path.realpath(present):
            yield f"metadev_path={wanted}", present


def _switch(name: str, *, on: bool) -> str:
    return name if on else f"no{name}"


def _fence(options: MountOptions) -> str:
    return "fence=local" if options.local_fencing else "fence=agent"


def _read(directory: str, name: str) -> str:
    """Return the contents of the control file `name` in the mount's `.scoutfs` directory."""
    path = os.path.join(directory, ".scoutfs", name)
    try:
        with open(path, encoding="utf-8", errors="surrogateescape") as file:
            return file.read().removesuffix("\n")
    except OSError as error:
        raise ScoutfsError(f"{path}: {error.strerror}") from error
