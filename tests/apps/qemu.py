"""QEMU: one virtual machine with a qcow2 image, which live migration moves from host to host."""

import contextlib
import fcntl
import json
import os
import socket
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from tests.apps.application import Application, Failed, Site, WrongData, run, started

_TOKEN_SIZE, _CLUSTER = 16, 1 << 16
_PORT = 4444
_MIGRATION_TIMEOUT = 10.0
"""Seconds after which each side of a migration gives up, because the other may have failed."""
_REFUSAL = "Is another process using the image"
_GUEST = r"""
# A boot sector.  It writes each token from the serial port to the next unused cluster of its IDE disk, flushes the
# disk, and answers "+".  It also says "+" when it has booted, and "!" after an error of the disk.
        .code16
        .macro  put port, value
        mov     $\port, %dx
        mov     \value, %al
        out     %al, %dx
        .endm
        .set    buffer, 0x8000
        sti
        xor     %ebx, %ebx              # the sector
scan:   add     $128, %ebx
        mov     $0x20, %ah              # READ SECTORS
        call    command
        mov     $buffer, %di
        rep insw
        cmpb    $0, buffer
        jne     scan
next:   put     0x3f8, $'+'
        mov     $buffer, %di
idle:   hlt
poll:   mov     $0x3fd, %dx
        in      %dx, %al
        test    $1, %al
        jnz     take
        cmp     $buffer, %di
        je      idle
        jmp     poll
take:   mov     $0x3f8, %dx
        insb
        cmp     $buffer + 16, %di
        jne     poll
        mov     $0x30, %ah              # WRITE SECTORS
        call    command
        mov     $buffer, %si
        rep outsw
        call    busy
        mov     $0xe7, %ah              # FLUSH CACHE
        call    command
        add     $128, %ebx
        jmp     next
command:
        mov     %ebx, %ecx
        shr     $16, %ecx
        put     0x1f6, $0xe0
        put     0x1f2, $1
        put     0x1f3, %bl
        put     0x1f4, %bh
        put     0x1f5, %cl
        put     0x1f7, %ah
busy:   mov     $0x1f7, %dx
        in      %dx, %al
        test    $0x80, %al
        jz      done
        hlt
        jmp     busy
done:   test    $1, %al
        jnz     failed
        mov     $0x1f0, %dx             # for the transfer of a sector
        mov     $256, %cx
        ret
failed: put     0x3f8, $'!'
        cli
        hlt
        .org    510
        .word   0xaa55
"""


class Qemu(Application):
    """Hosts take turns to start the machine.  If the lock of the image refuses that, they ask for a migration.

    Only a machine that has arrived by migration acknowledges work.  So after each round, each host must have been
    refused a second machine, and must have received the first one.
    """

    packages = ("binutils", "qemu-system-x86", "qemu-utils")
    hosts = (0, 1, 2)
    successors = 2

    def prepare(self, site: Site) -> None:
        run("as", "-o", "guest.o", input=_GUEST)
        run("objcopy", "-O", "binary", "-j", ".text", "guest.o", "guest")
        run("qemu-img", "convert", "-f", "raw", "-O", "qcow2", "guest", site.shared / "image")
        run("qemu-img", "resize", site.shared / "image", "8G")
        (site.shared / "turn").touch()

    def work(self, site: Site) -> None:
        with contextlib.ExitStack() as stack:
            with (site.shared / "turn").open() as turn:
                fcntl.flock(turn, fcntl.LOCK_EX)
                (site.common / "request").unlink(missing_ok=True)
                machine = stack.enter_context(_machine(site))
                if has_migrated := not machine.boots():
                    address = f"tcp:{site.addresses[site.host]}:{_PORT}"
                    machine = stack.enter_context(_machine(site, "-incoming", address))
                    if not _receive(site, machine, address):
                        return
            while True:
                for _ in range(3):
                    machine.store(token := site.new_token())
                    if has_migrated:
                        site.acknowledge(token)
                with contextlib.suppress(FileNotFoundError):
                    _send(machine, (site.common / "request").rename(site.local / "request").read_text())
                    return

    @contextlib.contextmanager
    def transaction(self, site: Site, token: str) -> Iterator[None]:
        with _machine(site) as machine:
            if not machine.boots():
                raise Failed(machine.errors())
            # QEMU now has the tables of the image in its cache
            machine.store(earlier := site.new_token())
            site.acknowledge(earlier)
            yield
            machine.store(token)

    def check(self, site: Site) -> Iterable[str]:
        # a crash may leak clusters on any filesystem: that is the status 3
        done = subprocess.run(["qemu-img", "check", site.shared / "image"], capture_output=True, text=True, check=False)
        if done.returncode not in (0, 3):
            raise WrongData(done.stdout + done.stderr)
        run("qemu-img", "convert", "-O", "raw", site.shared / "image", "raw")
        with (site.local / "raw").open("rb") as disk:
            disk.seek(_CLUSTER)
            while token := disk.read(_CLUSTER)[:_TOKEN_SIZE].rstrip(b"\0"):
                yield token.decode()


class _Machine:
    """A process of QEMU with the serial port of its guest and its monitor."""

    def __init__(self, process: subprocess.Popen[str], serial: socket.socket, errors: Callable[[], str]) -> None:
        self._process, self._serial, self.errors = process, serial, errors

    def boots(self) -> bool:
        """Return True when the guest has booted, or False if another machine has locked the image."""
        try:
            self._await_guest()
        except Failed:
            if _REFUSAL in self.errors():
                return False
            raise
        self.ask("qmp_capabilities")
        return True

    def store(self, token: str) -> None:
        self._serial.sendall(token.encode().ljust(_TOKEN_SIZE, b"\0"))
        self._await_guest()

    def ask(self, command: str, **arguments: str) -> Any:
        """Run a command of the monitor, and return its result."""
        assert self._process.stdin
        with contextlib.suppress(BrokenPipeError):
            os.write(self._process.stdin.fileno(), json.dumps({"execute": command, "arguments": arguments}).encode())
        for reply in map(json.loads, self._process.stdout or ()):
            if "return" in reply:
                return reply["return"]
            if "error" in reply:
                raise Failed(f"{command}: {reply['error']}")
        raise Failed(f"QEMU has ended: {self.errors()}")

    def await_status(self, query: str, *statuses: str) -> str | None:
        """Return the first of these statuses that a query shows, or None if the migration takes too long."""
        deadline = time.monotonic() + _MIGRATION_TIMEOUT
        while (status := self.ask(query)["status"]) not in statuses:
            if time.monotonic() > deadline:
                return None
            time.sleep(0.1)
        return str(status)

    def _await_guest(self) -> None:
        if (answer := self._serial.recv(1)) != b"+":
            raise Failed(f"{'the guest has an I/O error' if answer else 'QEMU has ended'}: {self.errors()}")


@contextlib.contextmanager
def _machine(site: Site, *options: str) -> Iterator[_Machine]:
    log, (serial, theirs) = site.local / "qemu.log", socket.socketpair()
    command = (
        *("qemu-system-x86_64", "-nodefaults", "-display", "none", "-m", "8", "-qmp", "stdio"),
        *("-chardev", f"socket,id=serial,fd={theirs.fileno()}", "-serial", "chardev:serial"),
        *("-drive", f"file={site.shared / 'image'}", *options),
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "pass_fds": [theirs.fileno()]}
    with serial, theirs, log.open("w") as errors, started(*command, stderr=errors, **pipes) as process:
        theirs.close()
        yield _Machine(process, serial, log.read_text)


def _receive(site: Site, machine: _Machine, address: str) -> bool:
    """Ask for the running machine; return False if it does not arrive."""
    machine.ask("qmp_capabilities")
    (site.local / "request").write_text(address)
    (site.local / "request").rename(site.common / "request")
    try:
        status = machine.await_status("query-status", "running", "paused")
    except Failed as error:
        if "migration" in str(error):  # the stream has ended early
            return False
        raise
    if status == "paused":
        raise Failed(f"the machine has arrived, but does not run: {machine.errors()}")
    return status == "running"


def _send(machine: _Machine, address: str) -> None:
    machine.ask("migrate", uri=address)
    print("migration to", address, machine.await_status("query-migrate", "completed", "failed"), machine.errors())
