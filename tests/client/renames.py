"""Renames through a `VolumeClient`, in the two ways that the request handler makes them."""

from scoutfs.files.namespace.rename import KinshipNeeded, Names, rename


async def run_rename(client, names: Names, flags: int):
    """Rename an entry, and return the inode that it has replaced, if any."""
    try:
        return await client.run(rename, names, flags)
    except KinshipNeeded:
        return await client.move_directory(names, lambda batch, kinship: rename(batch, names, flags, kinship))
