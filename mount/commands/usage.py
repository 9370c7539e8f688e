"""The `--help` and `--version` options of the mount commands."""

from collections.abc import Sequence


def handle_help_or_version(program: str, usage: str, arguments: Sequence[str]) -> int | None:
    """Handle `--help` and `--version`.  Return the exit status, or None if `arguments` contain neither option."""
    wants_help = any(word in ("-h", "--help") for word in arguments)
    if not wants_help and not any(word in ("-V", "--version") for word in arguments):
        return None
    from scoutfs.tools.arguments import run_command, version

    def body() -> int:
        print(usage if wants_help else f"{program} from {version()}\n", end="")
        return 0

    return run_command(program, program, body)
