"""Archiver: copies files to a target, releases and recalls them, and keeps the totals for quotas.

A block goes offline only if a copy, read back from the target, has exactly the bytes that the block has at that moment.
Archiving never changes what a file reads as.  The target alone is enough to make the volume again.

    scanner    follows the meta_seq index, and gives each file its `marks`: its queue, and its share of the totals
    copier     writes `packs`, reads them back, adds the files to the `catalog`, and only then gives them their record
    releaser   hashes a file and its copy again, and releases it under the version that it had before
    recall     checks each piece before it stages it; `waiters` decides which file is next
    collector  deletes the packs that no catalog refers to, in two rounds
    restore    makes offline files from the catalog, of which `undelete` reads only what the `index` names

Marks are hints: each step checks the file again.  Records count, and change only under a lock (`volume`).  The
`service` and the commands run the same steps.  This package reaches the volume only through `scoutfs.api`.
docs/design.md#archiving has the reasons, and docs/spec/08-archive.md the formats.
"""
