"""Setting and removing extended attributes, with the effects of their tags (spec 06 §4.2 to §4.6)."""

from itertools import islice

from scoutfs.files import versions
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Caller, Capability
from scoutfs.files.errors import (
    AttributeNameTooLong,
    Exists,
    NoAttribute,
    NotPermitted,
    QuotaExceeded,
    Refused,
    Unsupported,
    ValueTooLarge,
)
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.items import NUMBER_MAX, damaged, fs_key, fs_range, key_fields
from scoutfs.files.namespace.entries import set_changed
from scoutfs.files.quota import charge_metadata, check_user_xattr
from scoutfs.files.quota_usage import xattr_bytes
from scoutfs.files.xattr.reading import StoredXattr, locate_xattr, stored_value
from scoutfs.files.xattr.tags import NO_TAGS, BadTag, Tags, indx_name, parse_number, parse_tags, totl_name
from scoutfs.format.block import BlockError
from scoutfs.format.hashes import hash64, xattr_name_hash
from scoutfs.format.keys import FsType
from scoutfs.format.srch import SearchEntry
from scoutfs.format.xattr import HEADER_SIZE, NAME_MAX, VALUE_MAX, IndxEntry, Xattr, indx_key, split_xattr, xattr_name

_PREFIXES = (b"user.", b"trusted.", b"security.", b"scoutfs.")
_USER_PREFIX = b"user."
CAPABILITIES = b"security.capability"


def set_xattr(
    batch: WriteBatch,
    ino: int,
    name: bytes,
    value: bytes,
    caller: Caller,
    *,
    create: bool = False,
    replace: bool = False,
) -> None:
    """Set an attribute that is not an access control list.

    create: True if the attribute must not exist
    replace: True if the attribute must exist

    Raises Unsupported, BadTag, NoSpace, AttributeNameTooLong, ValueTooLarge, Refused, NotPermitted, NoAttribute and
    Exists, checked in the order of spec 06 §4.5; also QuotaExceeded and the errors of `WriteBatch`.
    """
    tags, inode = _opened(batch, ino, name)
    if tags.totl and tags.indx:
        raise BadTag(f"attribute {name!r}: the tags totl and indx are mutually exclusive")
    _check_name(name)
    if len(value) > VALUE_MAX:
        raise ValueTooLarge(f"a value of {len(value)} bytes is too long: the maximum is {VALUE_MAX}")
    if create and replace:
        raise Refused("the flags create and replace are mutually exclusive")
    _check_rights(batch, inode, name, tags, caller)
    found = locate_xattr(batch, ino, name, to_add=not replace)
    if found is None and replace:
        raise NoAttribute(f"inode {ino} has no attribute {name!r}")
    if found is not None and create:
        raise Exists(f"inode {ino} has the attribute {name!r}")
    if tags.indx and value:
        raise BadTag(f"attribute {name!r}: an indx attribute cannot have a value")
    if tags.indx and found is not None:
        return
    if name.startswith(_USER_PREFIX) and (found is None or xattr_bytes(name, len(value)) > _charged(name, found)):
        try:
            check_user_xattr(batch, inode, name, len(value))
        except QuotaExceeded:
            # Administrators are exempt, so that a restore does not lose xattrs.
            if Capability.SYS_ADMIN not in caller.capabilities:
                raise
    total = parse_number(value) if tags.totl else 0
    if found is None:
        _index(batch, inode.ino, inode.next_xattr_id, name, tags, created=True)
        if tags.totl:
            batch.add_total(totl_name(name), total, 1)
        add_xattr(batch, inode, name, value)
    else:
        if tags.totl:
            batch.add_total(totl_name(name), total - parse_number(stored_value(batch, ino, name, found)), 0)
        replace_xattr(batch, inode, name, value, found)
    set_changed(batch, inode)


def remove_xattr(batch: WriteBatch, ino: int, name: bytes, caller: Caller) -> None:
    """Remove an attribute that is not an access control list.  Raises NoAttribute, and the errors of `set_xattr`."""
    tags, inode = _opened(batch, ino, name)
    _check_name(name)
    _check_rights(batch, inode, name, tags, caller)
    if not _remove(batch, inode, name, tags):
        raise NoAttribute(f"inode {ino} has no attribute {name!r}")
    set_changed(batch, inode)


def add_xattr(batch: WriteBatch, inode: InodeItem, name: bytes, value: bytes) -> None:
    """Add a new xattr, using the inode's next xattr ID.  The name must not exist yet.  Raises QuotaExceeded."""
    charge_metadata(batch, inode, xattr_bytes(name, len(value)))
    for part, piece in enumerate(split_xattr(Xattr(name, value))):
        batch.create(fs_key(inode.ino, FsType.XATTR, xattr_name_hash(name), inode.next_xattr_id, part), piece)
    inode.next_xattr_id = (inode.next_xattr_id + 1) & NUMBER_MAX


def replace_xattr(batch: WriteBatch, inode: InodeItem, name: bytes, value: bytes, found: StoredXattr) -> None:
    """Replace the value of an attribute, which keeps its id.  Raises QuotaExceeded."""
    charge_metadata(batch, inode, xattr_bytes(name, len(value)) - _charged(name, found))
    pieces = split_xattr(Xattr(name, value))
    keys = [
        fs_key(inode.ino, FsType.XATTR, xattr_name_hash(name), found.id, part)
        for part in range(max(len(pieces), len(found.parts)))
    ]
    for key, piece in zip(keys, pieces[: len(found.parts)]):
        batch.update(key, piece)
    for key, piece in zip(keys[len(found.parts) :], pieces[len(found.parts) :]):
        batch.create(key, piece)
    for key in keys[len(pieces) :]:
        batch.delete(key)


def delete_xattr(batch: WriteBatch, inode: InodeItem, name: bytes, found: StoredXattr) -> None:
    """Delete the parts of an attribute."""
    charge_metadata(batch, inode, -_charged(name, found))
    for part in range(len(found.parts)):
        batch.delete(fs_key(inode.ino, FsType.XATTR, xattr_name_hash(name), found.id, part))


def remove_file_capabilities(batch: WriteBatch, inode: InodeItem) -> bool:
    """Remove the file capabilities of an inode, see capabilities(7); return True if it had any."""
    return inode.next_xattr_id != 0 and _remove(batch, inode, CAPABILITIES, NO_TAGS)


def delete_parts(batch: WriteBatch, ino: int, limit: int) -> bool:
    """Delete at most `limit` attribute parts of an inode that is being deleted; return True if none are left.

    Indexes and totals are updated when an xattr's part 0 is deleted (spec 06 §4.6).  Raises DamagedItem and the errors
    of `WriteBatch`.
    """
    found = list(islice(batch.items(*fs_range(ino, FsType.XATTR)), limit + 1))
    for key, value in found[:limit]:
        _, _, _, _, id, part = key_fields(key)
        if not part:
            _remove_from_indexes(batch, ino, id, key, value)
        batch.delete(key)
    return len(found) <= limit


def _charged(name: bytes, found: StoredXattr) -> int:
    return xattr_bytes(name, sum(map(len, found.parts)) - HEADER_SIZE - len(name))


def _remove(batch: WriteBatch, inode: InodeItem, name: bytes, tags: Tags) -> bool:
    """Remove an attribute; return False if there is none."""
    found = locate_xattr(batch, inode.ino, name)
    if found is None:
        return False
    _index(batch, inode.ino, found.id, name, tags, created=False)
    if tags.totl:
        batch.add_total(totl_name(name), -parse_number(stored_value(batch, inode.ino, name, found)), -1)
    delete_xattr(batch, inode, name, found)
    if name == CAPABILITIES:
        # Force a commit before the next overwrite, or a crash could leave new data in a file with capabilities.
        versions.close(inode)
    return True


def _remove_from_indexes(batch: WriteBatch, ino: int, id: int, key: bytes, first: bytes) -> None:
    try:
        name = xattr_name(first, "attribute")
    except BlockError as error:
        damaged(batch, key, error)
    try:
        tags = parse_tags(name)
        if tags.totl:
            batch.add_total(totl_name(name), -parse_number(first[HEADER_SIZE + len(name) :]), -1)
        _index(batch, ino, id, name, tags, created=False)
    except BadTag:
        # A name with invalid tags was never indexed, so there is nothing to undo.
        return


def _opened(batch: WriteBatch, ino: int, name: bytes) -> tuple[Tags, InodeItem]:
    if not name.startswith(_PREFIXES):
        raise Unsupported(f"attribute {name!r}: the prefix must be user., trusted., security. or scoutfs.")
    tags = parse_tags(name)
    inode = batch.open(ino)
    batch.need_space()
    return tags, inode


def _check_name(name: bytes) -> None:
    if name in _PREFIXES:
        raise Refused(f"attribute {name!r}: no name after the prefix")
    if len(name) > NAME_MAX:
        raise AttributeNameTooLong(f"an attribute name of {len(name)} bytes is too long: the maximum is {NAME_MAX}")


def _check_rights(batch: WriteBatch, inode: InodeItem, name: bytes, tags: Tags, caller: Caller) -> None:
    if (tags != NO_TAGS or name.startswith(b"trusted.")) and Capability.SYS_ADMIN not in caller.capabilities:
        raise NotPermitted(f"attribute {name!r} requires CAP_SYS_ADMIN")
    if tags.totl:
        totl_name(name)
    if tags.indx:
        if batch.fmt_vers < 2:
            raise Unsupported(f"attribute {name!r}: volumes of format version 1 do not support the tag indx")
        indx_name(name)
    if name.startswith(_USER_PREFIX):
        if not inode.is_regular and not inode.is_directory:
            raise NotPermitted(f"attribute {name!r} is only possible for regular files and directories")
        if inode.retention:
            raise NotPermitted(f"inode {inode.ino} is retained")


def _index(batch: WriteBatch, ino: int, id: int, name: bytes, tags: Tags, *, created: bool) -> None:
    """Update the indexes for a created or removed attribute."""
    if tags.indx:
        batch.set_indx(ino, indx_key(IndxEntry(*indx_name(name), ino, id)).sort_bytes, there=created)
    if tags.srch:
        batch.add_search_entry(SearchEntry(hash64(name), ino, id))
