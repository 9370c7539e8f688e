"""The data argument of mount(2), and refusals of the kernel."""

import errno
import os

import pytest

from scoutfs.mount.host import syscalls
from scoutfs.mount.options import parse_options


def test_options_for_the_kernel():
    uid, gid = os.getuid(), os.getgid()
    plain = syscalls.kernel_options(7, parse_options(""), 0o40755)
    assert plain == f"fd=7,rootmode=40755,user_id={uid},group_id={gid},default_permissions,allow_other"
    assert "allow_other" not in syscalls.kernel_options(7, parse_options("noallow_other"), 0o40755)
    security = syscalls.kernel_options(7, parse_options('context="a:b:c0,c1"'), 0o40755)
    assert security.endswith(',context="a:b:c0,c1"')


def test_detaching_without_a_mount(tmp_path):
    with pytest.raises(syscalls.AttachError) as caught:
        syscalls.detach(str(tmp_path))
    assert caught.value.errno in (errno.EINVAL, errno.EPERM)


def test_detaching_the_mount_of_another_user(tmp_path, monkeypatch):
    helper = tmp_path / "fusermount3"
    helper.write_text('#!/bin/sh\necho "fusermount3: entry for $4 not found in /etc/mtab" >&2; exit 1\n')
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(
        syscalls.AttachError, match=r"^/mnt: another user has mounted it: only that user and root"
    ) as caught:
        syscalls.detach("/mnt")
    assert caught.value.errno == errno.EPERM


def test_an_invalid_mount_namespace(tmp_path):
    for namespace in (str(tmp_path / "absent"), "4194305"):
        with pytest.raises(syscalls.AttachError, match="mount namespace"):
            syscalls.enter_mount_namespace(namespace)


def test_eviction_ignores_a_lack_of_file_descriptors(monkeypatch):
    """The eviction runs in the background: an exception would end the mount."""
    from scoutfs.mount.session import kernel_connection

    def refuse(directory):
        raise OSError(errno.ENFILE, os.strerror(errno.ENFILE))

    monkeypatch.setattr(kernel_connection, "mounted_at", refuse)
    kernel_connection.KernelConnection("/mnt", 3, "0:50").drop_unused()
