"""Negotiation of FUSE_INIT, the first request of the kernel: the reply enables features (spec 05 §10.1).

The binding writes the reply, but does not enable everything that this filesystem needs.  So the reply passes through
this module, which changes its flags.
"""

from __future__ import annotations

import os
import socket
import struct
from contextlib import suppress

import pyfuse3
import trio

from scoutfs.mount.fuse.binding import KNOWS_PAGES

DONT_MASK = 1 << 6
"""The kernel does not apply the umask: it must be ignored where a directory has a default ACL."""
PARALLEL_DIROPS = 1 << 18
"""The kernel may send several lookups and listings of one directory at the same time.

Otherwise one lookup that waits for a lock blocks all others in its directory, `.scoutfs` in the root among them, and
the blocked ones cannot be interrupted.
"""
HANDLE_KILLPRIV_V2 = 1 << 28
"""This filesystem clears set-id bits and capabilities of a file when it is changed.

Otherwise the kernel requests the capabilities before each write into its pages.
"""

ASYNC_DIO = 1 << 15
"""The kernel sends asynchronous direct I/O without blocking the caller.

After such a write it does not invalidate pages that were read meanwhile.  So the binding must tell which writes are
direct.
"""
AUTO_INVAL_DATA = 1 << 12
"""The kernel requests attributes before a read that follows a write, and drops the pages if the mtime has changed.

Useless if the kernel is told which pages to drop: when the lock of the file is revoked.
"""

UNWANTED = 0 if KNOWS_PAGES else ASYNC_DIO
WANTED = DONT_MASK | PARALLEL_DIROPS | (HANDLE_KILLPRIV_V2 if KNOWS_PAGES else 0)

MAX_BACKGROUND = 0xFFFF
"""Limit of background requests: the kernel sends all readahead and write-back immediately, not 12 requests at a time.

Requests in the kernel's queue have their pages locked too.  A revoked lock would block on them without a sign of it.
"""

_FLAGS, _LIMITS = struct.Struct("<I"), struct.Struct("<HH")
_FLAGS_AT = 28
"""Offset of the flags in the reply, after a header of 16 bytes, the version and the readahead."""
_LARGEST = 1 << 16


async def negotiate_init(fuse: int, *, keeps_pages: bool) -> bool:
    """Let the binding answer FUSE_INIT; after that its session is ready to be served.

    fuse: the descriptor that the binding was given; it is redirected meanwhile, and nothing else may use it
    keeps_pages: the kernel may cache pages until it is told to drop them
    Returns False if the connection has ended before.
    """
    is_connected = False
    kernel = os.dup(fuse)
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        with ours, theirs:
            os.dup2(theirs.fileno(), fuse, inheritable=False)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(pyfuse3.main)
                # the task that serves the session notices a connection that has ended already
                with suppress(OSError):
                    await trio.lowlevel.wait_readable(kernel)
                    ours.send(os.read(kernel, _LARGEST))
                    await trio.lowlevel.wait_readable(ours)
                    answer = with_flags(
                        ours.recv(_LARGEST), WANTED, without=UNWANTED | (AUTO_INVAL_DATA if keeps_pages else 0)
                    )
                    os.write(kernel, with_background(answer, MAX_BACKGROUND))
                    is_connected = True
                nursery.cancel_scope.cancel()
    finally:
        os.dup2(kernel, fuse, inheritable=False)
        os.close(kernel)
    return is_connected


def with_flags(answer: bytes, flags: int, without: int = 0) -> bytes:
    """Return the FUSE_INIT reply with other flags; a reply without flags is a refusal and stays as it is."""
    if len(answer) < _FLAGS_AT + _FLAGS.size:
        return answer
    (given,) = _FLAGS.unpack_from(answer, _FLAGS_AT)
    return answer[:_FLAGS_AT] + _FLAGS.pack((given | flags) & ~without) + answer[_FLAGS_AT + _FLAGS.size :]


def with_background(answer: bytes, count: int) -> bytes:
    """Return the FUSE_INIT reply with `count` as the limit of background requests; a refusal stays as it is."""
    start = _FLAGS_AT + _FLAGS.size
    if len(answer) < start + _LIMITS.size:
        return answer
    return answer[:start] + _LIMITS.pack(count, count) + answer[start + _LIMITS.size :]
