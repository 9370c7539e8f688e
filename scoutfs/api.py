"""Public Python API for reading volumes and for archivers; `docs/reference/api.md` describes it with examples.

These names, and the methods that the document lists, stay compatible within a major version.  All other modules
may change in any release.
"""

from scoutfs.errors import ScoutfsError
from scoutfs.files.data.extents import DataExtent
from scoutfs.files.errors import (
    DamagedItem,
    FileError,
    IsADirectory,
    NameTooLong,
    NoAttribute,
    NotADirectory,
    NotFound,
    OfflineError,
    TooManyLinks,
    WrongType,
)
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import Inode
from scoutfs.files.namespace.directory import DirectoryEntry
from scoutfs.files.namespace.links import Link
from scoutfs.files.quota_ledger import (
    INODE_BYTES,
    LIMIT_PRIO,
    REACHED_PRIO,
    TREE_XATTR,
    QuotaOwner,
    limit_rule,
    limited_owner,
)
from scoutfs.files.quota_rules import Rule, RuleName, parse_rule, rule_text
from scoutfs.files.quota_usage import charged_bytes, extra_metadata
from scoutfs.files.unlocked_reads import ChangedWhileRead
from scoutfs.files.walk import Visited, walk
from scoutfs.files.xattr.indexes import IndexedInode, Total
from scoutfs.files.xattr.reading import XattrName
from scoutfs.files.xattr.tags import BadTag
from scoutfs.format.acl import AclEntry, AclTag, parse_acl
from scoutfs.format.block import BlockError
from scoutfs.format.keys import InodeIndexType
from scoutfs.format.quota import QuotaOp, QuotaRuleFlag, QuotaSource
from scoutfs.format.space import ReleaserRank, SpacePlan, SpaceReport, SpaceRequest, recall_reserve
from scoutfs.format.uses import FileUse
from scoutfs.format.xattr import IndxEntry, Xattr
from scoutfs.ioctl.mounted_volume import BlockedCall, Description, MountedVolume
from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.metadata.free_space import Statfs
from scoutfs.storage.device import DeviceError
from scoutfs.storage.volume import VolumeError

__all__ = [
    "INODE_BYTES",
    "LIMIT_PRIO",
    "REACHED_PRIO",
    "TREE_XATTR",
    "AclEntry",
    "AclTag",
    "BadTag",
    "BlockError",
    "BlockedCall",
    "ChangedWhileRead",
    "DamagedBlock",
    "DamagedItem",
    "DataExtent",
    "Description",
    "DeviceError",
    "DirectoryEntry",
    "FileError",
    "FileUse",
    "Filesystem",
    "IndexedInode",
    "IndxEntry",
    "Inode",
    "InodeIndexType",
    "IsADirectory",
    "Link",
    "MountedVolume",
    "NameTooLong",
    "NoAttribute",
    "NotADirectory",
    "NotFound",
    "OfflineError",
    "QuotaOp",
    "QuotaOwner",
    "QuotaRuleFlag",
    "QuotaSource",
    "ReleaserRank",
    "Rule",
    "RuleName",
    "ScoutfsError",
    "SpacePlan",
    "SpaceReport",
    "SpaceRequest",
    "Statfs",
    "TooManyLinks",
    "Total",
    "Visited",
    "VolumeError",
    "WrongType",
    "Xattr",
    "XattrName",
    "charged_bytes",
    "extra_metadata",
    "limit_rule",
    "limited_owner",
    "parse_acl",
    "parse_rule",
    "recall_reserve",
    "rule_text",
    "walk",
]
