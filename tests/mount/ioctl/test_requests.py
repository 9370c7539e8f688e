"""Envelopes, attributes, inodes and the volume, on a mount in memory.  Real mounts replay the calls of the original."""

import errno

from scoutfs.files.caller import ROOT
from scoutfs.files.data.writing import preallocate, write
from scoutfs.files.inode import decode_inode
from scoutfs.files.namespace.create import create
from scoutfs.files.namespace.linking import link
from scoutfs.format import ioctl as abi
from scoutfs.format.net import Command
from tests.mount.ioctl.programs import USER, Served

BLOCK = 4096


async def test_an_envelope_rejects_unknown_requests_and_nested_envelopes():
    for number in (0, abi.ENVELOPE):
        result, _, text = await Served().call(abi.SYNC._replace(number=number))
        assert (result, text.startswith(b"unknown request")) == (-errno.ENOTTY, True)


async def test_attributes_are_set_atomically():
    mount = Served()
    ino = mount.world.run(create, 1, b"file", 1100, 0o100644, ROOT).ino
    new = {"data_version": 5, "size": 10_000, "project_id": 2**64 - 1, "crtime": 10**18 + 7}
    assert await mount.result(abi.SET_ATTR_X, ino, **abi.attribute_fields(new), flags=1) == 0
    found = await mount.call(abi.GET_ATTR_X, ino, mask=1023)
    assert abi.masked_attributes(found.fields).items() >= (new | {"offline_blocks": 3, "retention": False}).items()
    for wrong in ({"retention": True, "size": 1}, {"project_id": 1, "ctime": -1}):
        assert await mount.result(abi.SET_ATTR_X, ino, **abi.attribute_fields(wrong)) == -errno.EINVAL
    assert await mount.call(abi.GET_ATTR_X, ino, mask=1023) == found


async def test_allocated_inode_numbers_under_one_lock():
    mount = Served()
    for ino in (1024, 1025, 1500, 2047, 2048):
        mount.world.run(create, 1, b"%d" % ino, ino, 0o100600, ROOT)
    expected = {0: [1], 1024: [1024, 1025, 1500, 2047], 1026: [1500, 2047], 2049: [], 2**64 - 1: []}
    for start, inos in expected.items():
        found = (await mount.call(abi.GET_ALLOCATED_INOS, ino=start)).entries(abi.InoEntry)
        assert [entry.ino for entry in found] == inos


async def test_paths_through_directories_under_other_locks():
    mount = Served()
    outer = mount.world.run(create, 1, b"outer", 5000, 0o040755, ROOT).ino
    inner = mount.world.run(create, outer, b"inner", 3000, 0o040755, ROOT).ino
    ino = mount.world.run(create, inner, b"\xff", 9000, 0o100644, ROOT).ino
    mount.world.run(link, ino, 1, b"top")
    for pos, path, place in ((0, b"top", (1, 3)), (4, b"outer/inner/\xff", (inner, 2))):
        rows = (await mount.call(abi.INO_PATH, ino=ino, dir_ino=1, pos=pos)).rows
        head = abi.PathHead.parse(rows)
        assert (rows[24:].rstrip(b"\0"), (head.dir_ino, head.pos)) == (path, place)


async def test_extents_in_several_replies_match_a_single_reply():
    mount = Served()
    world = mount.world
    ino = world.run(create, 1, b"file", 1100, 0o100644, ROOT).ino
    world.run(preallocate, ino, 0, 5 * BLOCK + 1, ROOT)
    for number in range(8):
        world.run(write, ino, (10 + 2 * number) * BLOCK, b"x" * BLOCK, ROOT)
    found, block = [], 0
    while part := (await mount.call(abi.GET_EXTENTS, ino, block=block, room=3)).entries(abi.ExtentEntry):
        found += [(extent.logical // BLOCK, extent.length // BLOCK, extent.flags) for extent in part]
        block = sum(found[-1][:2])
    # FIEMAP_EXTENT_UNWRITTEN, and FIEMAP_EXTENT_LAST of the last one only
    assert found == [(0, 6, 0x800), *((10 + 2 * number, 1, int(number == 7)) for number in range(8))]
    assert await mount.result(abi.GET_EXTENTS, 1) == -errno.EINVAL
    size, _, item = await mount.call(abi.GET_INODE, ino=ino)
    assert decode_inode(ino, item[:size], 2) == world.inode(ino)


async def test_statfs_resize_and_sync():
    mount = Served()
    found = (await mount.call(abi.STATFS_MORE)).fields
    assert (found.fsid, found.rid, found.committed_seq) == (0x0123456789ABCDEF, 7, 77)
    assert await mount.result(abi.RESIZE_DEVICES, data_blocks=9) == 0
    assert mount.server.asked[-1] == (Command.RESIZE_DEVICES, bytes(8) + (9).to_bytes(8, "little"))
    assert await mount.result(abi.GROW) == 0
    devices = (mount.client.total_meta_blocks, mount.client.total_data_blocks)
    assert mount.server.asked[-1][1] == b"".join(blocks.to_bytes(8, "little") for blocks in devices)
    result, _, text = await mount.call(abi.RESIZE_DEVICES, data_blocks=2**64 - 1)
    assert (result, b"cannot shrink" in text) == (-errno.EINVAL, True)
    for start, length in ((0, BLOCK - 1), (devices[1] * BLOCK, BLOCK)):
        assert await mount.result(abi.FITRIM, start=start, length=length) == -errno.EINVAL
    mount.caller = USER
    assert await mount.result(abi.FITRIM, length=BLOCK) == -errno.EPERM
    assert (await mount.call(abi.GET_SPACE)).fields.total_data_blocks == mount.client.total_data_blocks
    assert (await mount.result(abi.SYNC), mount.client.commits) == (0, 1)
    assert await mount.result(abi.RESIZE_DEVICES, data_blocks=9) == await mount.result(abi.GROW) == -errno.EPERM
