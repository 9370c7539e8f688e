"""`scoutfs cluster`: create a throwaway cluster on this machine and inject faults, for developers and CI."""

import argparse
import contextlib
import errno
import os
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from types import FrameType
from typing import NoReturn

from scoutfs.errors import BadValue, ScoutfsError
from scoutfs.format.block import QUORUM_MAX_SLOTS
from scoutfs.host.amounts import parse_count, parse_number, parse_size
from scoutfs.host.sizes import size_text
from scoutfs.tools.cluster.hosts import SeparateHost
from scoutfs.tools.cluster.local import CLIENTS_MAX, IMAGE_SIZE, LocalCluster, reported
from scoutfs.tools.cluster.status import leader_of, read_state, state_fields, state_text
from scoutfs.tools.cluster.storage import StorageFault
from scoutfs.tools.json_output import json_line
from scoutfs.tools.parser import CommandParser

_SUMMARIES = frozendict(
    {
        "up": "create a volume and mount it N times; return when all nodes are ready",
        "add": "add a host and mount the volume on it; `scoutfs member add HOST` gives it a slot",
        "status": "show roles, processes, faults and connections of the members",
        "run": "run a command on the host of a member",
        "kill": "kill the processes of members with SIGKILL",
        "pause": "stop the processes of members, as on an overloaded host",
        "freeze": "stop the processes and the network of hosts, as in a paused virtual machine",
        "resume": "undo `pause` and `freeze`",
        "power-off": "kill all processes of hosts without notifying the others",
        "reboot": "power hosts off, boot them with a new boot ID, and mount them again",
        "cut": "disconnect the network of hosts",
        "drop-large": "drop the large packets of hosts, as a switch with a wrong MTU does",
        "storage": "make the devices of hosts fail, hang, become read-only or work again",
        "heal": "clear all faults, reboot fenced hosts and restart nodes that have shut down",
        "down": "kill all nodes of the volume, and delete everything",
    }
)
_DESCRIPTION = """\
Create a disposable cluster on this machine and inject faults.  The volume is in two sparse image files in DIR.
The members are mounted at DIR/0, DIR/1 and so on.  Needs root and FUSE.

Each member gets a separate host: a network namespace, state directories, loop devices, and a fence daemon that makes
the devices of other hosts read-only.  With --one-host, or without the necessary privileges, all members are on this
host.  Then the only faults are `kill` and `pause`, and a leader fences a member by killing it.

commands:
{summaries}

N is the number of a member, `leader` for the current leader, or `all`.  The other members elect a new leader 10 seconds
after the leader is lost; -o quorum_heartbeat_timeout_ms=2000 shortens that.  The new leader fences the old one, and
`heal` mounts it again.  Separate hosts mount with quorum_slot_nr=auto, so they follow membership changes.
"""
_EPILOG = """\
exit status: 0 on success, 1 on failure, 64 for a usage error, 130 if interrupted; a failed or interrupted `up`
leaves nothing behind

examples:
  scoutfs cluster up 3 /tmp/c
  echo hello > /tmp/c/0/file; cat /tmp/c/1/file
  scoutfs cluster power-off /tmp/c leader
  scoutfs cluster storage /tmp/c hangs 1
  scoutfs cluster heal /tmp/c all
  scoutfs cluster run /tmp/c 0 scoutfs status /tmp/c/0
  scoutfs cluster add /tmp/c; scoutfs cluster run /tmp/c 3 scoutfs member replace 0 10.77.7.4 /tmp/c/3
  scoutfs cluster status --json /tmp/c | jq -r '.members[] | select(.role == "leader").directory'
  scoutfs cluster down /tmp/c
"""
_LEADER = "leader"
_ALL = "all"
_WORKS = "works"


def main(argv: Sequence[str]) -> int:
    """Run the command; return the exit status.  Raises ScoutfsError."""
    # Do not use `parse`: it would mistake the options of the program that `cluster run` starts for our own.
    args = _parser().parse_args(argv)
    if os.geteuid() != 0:
        raise ScoutfsError("clusters need root: use sudo", errno.EPERM)
    with _terminated_by_exception(), reported(args.directory):
        if args.action == "up":
            return _up(args)
        cluster = LocalCluster.at(args.directory)
        if args.action == "down":
            cluster.remove()
            if cluster.directory.exists():
                print(f"scoutfs: {cluster.directory}: not deleted: it is in use or has other files", file=sys.stderr)
        elif args.action == "add":
            _show(cluster.add(), as_json=args.json)
        elif args.action == "status":
            _show(cluster, as_json=args.json)
        elif args.action == "run":
            words, environment = cluster.command(_members(cluster, [args.member])[0], [args.program, *args.words])
            signal.signal(signal.SIGPIPE, signal.SIG_DFL)
            os.execvpe(words[0], words, environment)
        elif args.action == "storage":
            for nr in _members(cluster, args.members):
                cluster.host(nr).storage.set_fault(None if args.fault == _WORKS else StorageFault(args.fault))
        else:
            _ACTIONS[args.action](cluster, _members(cluster, args.members))
    return 0


def _up(args: argparse.Namespace) -> int:
    with contextlib.ExitStack() as undo:

        def create(*, separate: bool) -> LocalCluster:
            new = LocalCluster.new(
                args.directory,
                args.count,
                clients=args.clients,
                options=args.options,
                separate=separate,
                ipv6=args.ipv6,
            )
            undo.callback(_clean_up, new)
            try:
                new.create(args.data_size, has_intent_log=args.intent_log)
            except ScoutfsError as error:
                if not separate or args.isolated:
                    raise
                new.remove()
                undo.pop_all()
                print(
                    f"scoutfs: cannot create separate hosts, so all members run on this one: {error}", file=sys.stderr
                )
                return create(separate=False)
            return new

        cluster = create(separate=not args.one_host)
        cluster.start()
        undo.pop_all()
    _show(cluster, as_json=args.json)
    return 0


def _clean_up(cluster: LocalCluster) -> None:
    for number in _TERMINATING:
        signal.signal(number, signal.SIG_IGN)
    try:
        cluster.remove()
    except ScoutfsError as error:
        # Print instead of raising, so as not to hide the error that caused the cleanup.
        print(f"scoutfs: {error}; `scoutfs cluster down {cluster.directory}` tries again", file=sys.stderr)


def _show(cluster: LocalCluster, *, as_json: bool) -> None:
    members = read_state(cluster)
    text = json_line(state_fields(cluster, members)) if as_json else state_text(cluster, members)
    print(text, end="", flush=True)


def _members(cluster: LocalCluster, words: Sequence[str]) -> list[int]:
    """Convert operands (numbers, `leader` or `all`) to a list of node numbers.  Raises ScoutfsError."""
    if _ALL in words:
        return list(cluster.numbers)
    members = []
    for word in words:
        if word == _LEADER:
            nr = leader_of(read_state(cluster))
            if nr is None:
                text = f"there is no leader at the moment; see `scoutfs cluster status {cluster.directory}`"
                raise ScoutfsError(f"{cluster.directory}: {text}", errno.EAGAIN)
        else:
            nr = -1
            with contextlib.suppress(BadValue):
                nr = parse_number(word)
            if nr not in cluster.numbers:
                text = f"there is no member '{word}': name `leader`, or numbers from 0 to {max(cluster.numbers)}"
                raise ScoutfsError(f"{cluster.directory}: {text}", errno.EINVAL)
        if nr not in members:
            members.append(nr)
    return members


def _kill(cluster: LocalCluster, members: Sequence[int]) -> None:
    for nr in members:
        cluster.kill(nr)


def _pause(cluster: LocalCluster, members: Sequence[int]) -> None:
    for nr in members:
        cluster.send_signal(nr, signal.SIGSTOP)


def _resume(cluster: LocalCluster, members: Sequence[int]) -> None:
    for nr in members:
        if cluster.separate:
            cluster.host(nr).resume()
        cluster.send_signal(nr, signal.SIGCONT)


def _on_hosts(fault: Callable[[SeparateHost], None]) -> Callable[[LocalCluster, Sequence[int]], None]:
    def apply(cluster: LocalCluster, members: Sequence[int]) -> None:
        for nr in members:
            fault(cluster.host(nr))

    return apply


_ACTIONS = frozendict[str, Callable[[LocalCluster, Sequence[int]], None]](
    {
        "kill": _kill,
        "pause": _pause,
        "freeze": _on_hosts(SeparateHost.freeze),
        "resume": _resume,
        "power-off": _on_hosts(SeparateHost.power_off),
        "reboot": LocalCluster.reboot,
        "cut": _on_hosts(SeparateHost.cut),
        "drop-large": _on_hosts(SeparateHost.drop_large_packets),
        "heal": LocalCluster.heal,
    }
)
_TERMINATING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@contextlib.contextmanager
def _terminated_by_exception() -> Iterator[None]:
    """Make SIGTERM and SIGHUP raise SystemExit, so that a canceled CI job still cleans up."""

    def end(number: int, frame: FrameType | None) -> NoReturn:
        sys.exit(128 + number)

    before = {number: signal.signal(number, end) for number in _TERMINATING if number != signal.SIGINT}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _parser() -> CommandParser:
    parser = CommandParser(
        prog="scoutfs cluster",
        usage="scoutfs cluster up [--isolated | --one-host] [--ipv6] [--clients N] [--no-intent-log]\n"
        "                          [-o OPTIONS] [--json] N DIR\n"
        "       scoutfs cluster add|status [--json] DIR\n"
        "       scoutfs cluster run DIR N PROGRAM [ARGUMENT...]\n"
        f"       scoutfs cluster {'|'.join(_ACTIONS)} DIR N...\n"
        f"       scoutfs cluster storage DIR {'|'.join([*StorageFault, _WORKS])} N...\n"
        "       scoutfs cluster down DIR",
        description=_DESCRIPTION.format(summaries="\n".join(f"  {n:12}{text}" for n, text in _SUMMARIES.items())),
        epilog=_EPILOG,
    )
    actions = parser.add_subparsers(
        dest="action", required=True, metavar="COMMAND", help=argparse.SUPPRESS, prog=parser.prog
    )
    for name, text in _SUMMARIES.items():
        action = actions.add_parser(name, description=text, epilog=f"`{parser.prog} --help` shows examples.")
        if name == "up":
            hosts = action.add_mutually_exclusive_group()
            hosts.add_argument("--isolated", action="store_true", help="fail if separate hosts are not possible")
            hosts.add_argument("--one-host", action="store_true", help="put all members on this host")
            action.add_argument("--ipv6", action="store_true", help="give the members IPv6 addresses")
            action.add_argument(
                "--intent-log", action=argparse.BooleanOptionalAction, default=True, help="give the nodes intent logs"
            )
            action.add_argument(
                "--clients",
                metavar="N",
                type=partial(parse_count, most=CLIENTS_MAX),
                default=0,
                help="add N nodes that have no quorum slot",
            )
            action.add_argument(
                "-o", dest="options", metavar="OPTIONS", default="", help="mount options of all members"
            )
            action.add_argument(
                "--data-size",
                metavar="SIZE",
                type=_data_size,
                default=IMAGE_SIZE,
                help="size of the data device",
            )
            action.add_argument(
                "count",
                metavar="N",
                type=partial(parse_count, least=1, most=QUORUM_MAX_SLOTS),
                help=f"number of members, up to {QUORUM_MAX_SLOTS}",
            )
        if name in ("up", "add", "status"):
            action.add_argument("--json", action="store_true", help="print the state as one JSON object")
        action.add_argument("directory", metavar="DIR", type=Path, help="directory of the cluster")
        if name == "run":
            action.add_argument("member", metavar="N", help="number of a member, or `leader`")
            action.add_argument("program", metavar="PROGRAM", help="program to run")
            action.add_argument("words", metavar="ARGUMENT", nargs=argparse.REMAINDER, help="its arguments")
        if name == "storage":
            action.add_argument("fault", choices=[*map(str, StorageFault), _WORKS], help="behavior of the devices")
        if name in _ACTIONS or name == "storage":
            action.add_argument("members", metavar="N", nargs="+", help="number of a member, `leader`, or `all`")
    return parser


def _data_size(text: str) -> int:
    found = parse_size(text)
    if not 1 << 20 <= found <= IMAGE_SIZE:
        raise argparse.ArgumentTypeError(f"'{text}' is not between 1 MiB and {size_text(IMAGE_SIZE)}")
    return found
