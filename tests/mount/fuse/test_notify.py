"""Notifications to the kernel, received from a socket that keeps the boundaries of messages."""

from __future__ import annotations

import socket
import struct

import pytest

from scoutfs.mount.fuse import notify
from scoutfs.mount.fuse.notify import Notifications
from tests.mount.requests import node_id

EXPIRE_ONLY = 1
"""FUSE_EXPIRE_ONLY in <linux/fuse.h>."""


def test_each_dentry_is_expired_by_a_message_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(notify, "_EXPIRED_AT_ONCE", 3)
    names = [(1, b"a"), (2**63, b"x" * 255), *((ino, b"%d" % ino) for ino in range(20, 25))]
    kernel, mount = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with kernel, mount:
        Notifications(mount.fileno()).expire_dentries(names)
        for dir_ino, name in names:
            message = kernel.recv(4096)
            # struct fuse_out_header with FUSE_NOTIFY_INVAL_ENTRY, then struct fuse_notify_inval_entry_out
            header = struct.pack("=IiQQII", len(message), 3, 0, node_id(dir_ino), len(name), EXPIRE_ONLY)
            assert message == header + name + b"\0"
        # errors are harmless
        kernel.close()
        Notifications(mount.fileno()).expire_dentries(names)
    Notifications(None).expire_dentries(names)


def test_all_notifications_name_inodes_by_node_ids() -> None:
    kernel, mount = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with kernel, mount:
        revalidated: list[int] = []
        notifications = Notifications(mount.fileno(), revalidate=revalidated.append)
        notifications.invalidate_attributes(7)
        notifications.invalidate_pages(7, 0, 1)
        notifications.store(7, 0, b"x")
        notifications.prune_inodes([7])
        notifications.drop_directories([7])
        sent = [struct.unpack_from("=Q", kernel.recv(4096), at)[0] for at in (16, 16, 16, 32)]
        assert sent + revalidated == [7 << 32] * 5
