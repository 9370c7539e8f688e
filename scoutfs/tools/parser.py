"""The argparse parser that all programs share, and the one definition of their mount argument.

A command names its mount or volume either with `-p DIR` or with a plain operand `DIR`; see `CommandParser.add_mount`.
The `type` of an argument may raise `BadValue`, as those in `scoutfs.host.amounts` do.
"""

import argparse
import os
import re
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, NoReturn

from scoutfs.errors import BadValue
from scoutfs.tools.arguments import EXIT_USAGE, usage_message, version
lazy from scoutfs.tools.wrong_paths import refuse_device

_NEGATIVE_NUMBER = re.compile(r"-[0-9]")


class Omitted(Enum):
    """The behavior of a command when its command line names no mount."""

    ERROR = auto()
    """Report a usage error."""
    CURRENT = auto()
    """Use the mount at $SCOUTFS_MOUNT_PATH, or else that of the current directory (spec 06 §7)."""
    ALL = auto()
    """Use all mounts on this host.  The parsed value is None."""


@dataclass(frozen=True, slots=True)
class _MountArgument:
    """Settings of the mount argument of a command; `CommandParser.add_mount` explains them."""

    option: argparse.Action
    omitted: Omitted
    accepts_device: bool
    recognize: Callable[[str], bool] | None
    is_last: bool
    is_repeated: bool


class _Formatter(argparse.RawDescriptionHelpFormatter):
    """Formatter for the width of the descriptions.  Asking for that of the terminal would slow down every command."""

    def __init__(self, prog: str) -> None:
        super().__init__(prog, max_help_position=32, width=104)


class _Print(argparse.Action):
    """An option that prints the result of the function `const`, and exits."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object, **__: object) -> NoReturn:
        print(self.const(), flush=True)
        parser.exit()


class CommandParser(argparse.ArgumentParser):
    """Parser of a command.  It exits with `usage_status` and a pointer to --help if the command line is wrong.

    The description and the epilog are printed as they are written, and without colors, like the help of other commands.
    """

    def __init__(self, prog: str | None = None, *, usage_status: int = EXIT_USAGE, **settings: Any) -> None:
        super().__init__(prog, formatter_class=_Formatter, **settings)
        self.color = False
        self._usage_status = usage_status
        self._mount: _MountArgument | None = None

    def add_mount(
        self,
        dest: str,
        metavar: str,
        text: str,
        *,
        omitted: Omitted,
        accepts_device: bool = False,
        recognize: Callable[[str], bool] | None = None,
        is_last: bool = False,
        is_repeated: bool = False,
    ) -> None:
        """Add the argument that names the mount: `-p PATH`, `--path PATH`, or PATH as the first operand.

        If the mount is optional, an operand names it only if there are more operands than the command requires.

        dest: attribute of the parsed arguments that gets the path
        text: help text
        accepts_device: the path may also be a device or an image file; otherwise `parse` refuses those
        recognize: for a command that takes any number of operands: returns True for a word that is a mount
        is_last: the operand follows the other operands
        is_repeated: all operands are mounts, and `dest` gets a list
        """
        default = None
        if omitted is Omitted.CURRENT:
            default = os.environ.get("SCOUTFS_MOUNT_PATH") or "."
            text += "; by default $SCOUTFS_MOUNT_PATH, or the current directory"
        action = "append" if is_repeated else "store"
        text += "; -p may be omitted"
        option = self.add_argument(
            "-p", "--path", dest=dest, metavar=metavar, action=action, default=default, help=text
        )
        self._mount = _MountArgument(option, omitted, accepts_device, recognize, is_last, is_repeated)

    def add_version(self, *names: str, prefix: str = "") -> None:
        """Add an option with these names that prints `prefix` and the version."""
        text = "print the version"
        self.add_argument(*names, action=_Print, nargs=0, const=lambda: prefix + version(), help=text)

    def add_usage(self) -> None:
        """Add `--usage`, which the kernel module's tools have."""
        text = argparse.SUPPRESS
        self.add_argument("--usage", action=_Print, nargs=0, const=lambda: self.format_usage().rstrip(), help=text)

    @property
    def takes_mount(self) -> bool:
        """True if the command has a mount argument, added with `add_mount`."""
        return self._mount is not None

    def parse(self, argv: Sequence[str] | None) -> argparse.Namespace:
        """Parse `argv`, or the arguments of the process if it is None.

        Options and operands may be mixed.  Negative numbers, and all words after `--`, are operands.  If the command
        has actions (subparsers), the first word selects the parser for the rest.

        Exits after a usage error or --help.  Raises ScoutfsError if a device is given in place of a mount.
        """
        words = list(sys.argv[1:] if argv is None else argv)
        for actions in self._actions:
            if isinstance(actions, argparse._SubParsersAction):
                return self._parse_action(actions, words)
        if self._mount is None:
            return self.parse_intermixed_args(words)
        args = self.parse_intermixed_args(self._mount_as_option(self._mount, words))
        self._check_mount(self._mount, args)
        return args

    def error(self, message: str) -> NoReturn:
        """Print the message and a pointer to --help, and exit."""
        self.exit(self._usage_status, usage_message(self.prog, message))

    def print_help(self, file: Any = None) -> None:
        """Print the help.  Unlike argparse, raise OSError if that fails."""
        print(self.format_help(), end="", file=file, flush=True)

    def format_help(self, formatter: argparse.HelpFormatter | None = None) -> str:
        """Return the help text, with a usage line that shows that the `-p` before the mount is optional."""
        text = super().format_help(formatter)
        if self._mount is None:
            return text
        metavar = self._mount.option.metavar
        shown = f"[-p] {metavar}" if self._mount.omitted is Omitted.ERROR else f"[[-p] {metavar}]"
        usage, separator, rest = text.partition("\n\n")
        if self._mount.is_last:
            usage = re.sub(rf"\s+\[-p {re.escape(str(metavar))}\]", "", usage) + f" {shown}"
        else:
            usage = usage.replace(f"[-p {metavar}]", shown)
        return usage + separator + rest

    def _parse_action(self, actions: argparse._SubParsersAction[Any], words: list[str]) -> argparse.Namespace:
        """Parse with the parser of the action: argparse cannot mix options and operands through subparsers."""
        if not words or words[0] not in actions.choices:
            return self.parse_args(words)  # prints the help, or reports the wrong action
        args: argparse.Namespace = actions.choices[words[0]].parse(words[1:])
        setattr(args, actions.dest, words[0])
        return args

    def _get_value(self, action: argparse.Action, arg_string: str) -> Any:
        try:
            return super()._get_value(action, arg_string)
        except BadValue as error:
            raise argparse.ArgumentError(action, str(error)) from error

    def _mount_as_option(self, mount: _MountArgument, words: list[str]) -> list[str]:
        """Return the words with `--path=` before each operand that names a mount, and those before any `--`."""
        indexes = self._mount_operands(mount, words)
        end = words.index("--") if "--" in words else len(words)
        before = [f"--path={word}" if index in indexes else word for index, word in enumerate(words[:end])]
        moved = [f"--path={words[index]}" for index in indexes if index > end]
        return before + moved + [word for index, word in enumerate(words[end:], end) if index not in indexes]

    def _mount_operands(self, mount: _MountArgument, words: list[str]) -> list[int]:
        """Return the indexes of the operands that name a mount, in ascending order."""
        options, operands = self._classify(words)
        if mount.is_repeated:
            return operands
        if mount.option in options or not operands:
            return []
        index = operands[-1] if mount.is_last else operands[0]
        if mount.omitted is Omitted.ERROR:
            return [index]
        required = sum(action.nargs in (None, "+") for action in self._get_positional_actions())
        word = words[index]
        if len(operands) <= required or _NEGATIVE_NUMBER.match(word):
            return []
        return [index] if mount.recognize is None or mount.recognize(word) else []

    def _classify(self, words: list[str]) -> tuple[list[argparse.Action], list[int]]:
        """Return the known options that the words contain, and the indexes of the operands."""
        options: list[argparse.Action] = []
        operands: list[int] = []
        is_value = False
        for index, word in enumerate(words):
            if is_value:
                is_value = False
            elif word == "--":
                return options, [*operands, *range(index + 1, len(words))]
            elif word.startswith("-") and word != "-" and not self._is_negative_number(word):
                found, is_value = self._long_option(word) if word.startswith("--") else self._short_options(word)
                options += found
            else:
                operands.append(index)
        return options, operands

    def _is_negative_number(self, word: str) -> bool:
        return bool(_NEGATIVE_NUMBER.match(word)) and word[:2] not in self._option_string_actions

    def _long_option(self, word: str) -> tuple[list[argparse.Action], bool]:
        """Look up a long option, which may be abbreviated, and return (options, takes_next).

        `options` holds the matching option, or is empty.  `takes_next` is True if the next word is the option's value.
        """
        name, equals, _ = word.partition("=")
        known = self._option_string_actions
        matches = [name] if name in known else [each for each in known if each.startswith(name)]
        if not matches:
            return [], False
        option = known[matches[0]]  # argparse reports an ambiguous abbreviation later
        return [option], option.nargs != 0 and not equals

    def _short_options(self, word: str) -> tuple[list[argparse.Action], bool]:
        """Look up a group of short options such as `-lap`, and return (options, takes_next).

        `takes_next` is True if the next word is the value of the last option.
        """
        options = []
        for position in range(1, len(word)):
            option = self._option_string_actions.get(f"-{word[position]}")
            if option is None:
                break
            options.append(option)
            if option.nargs != 0:
                return options, position == len(word) - 1
        return options, False

    def _check_mount(self, mount: _MountArgument, args: argparse.Namespace) -> None:
        value = getattr(args, mount.option.dest)
        if value is None:
            if mount.omitted is Omitted.ERROR:
                self.error(f"the following arguments are required: {mount.option.metavar}")
        elif not mount.accepts_device:
            for path in value if mount.is_repeated else [value]:
                refuse_device(path)
