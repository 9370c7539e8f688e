"""Archiver: copies files to a target, releases and recalls them, and keeps the totals for quotas.

It keeps two invariants.  A block goes offline only if a copy, read back from the target, has exactly the bytes that the
block has at that moment.  And a copy is given up only because a user has changed or deleted the file, and
`keep-deleted` has passed since.  The target alone is enough to make the volume again.

    scanner    follows the meta_seq index, and gives each file its `marks`: its queue, and its share of the totals
    copier     writes `packs`, adds the files to the `catalog`, and only then gives them their record
    releaser   has a file compared with its copy (`comparison`), and releases it under the version that it had before
    recall     checks each piece before it stages it; `waiters` decides which file is next
    collector  runs the rounds, which `audit` the archive and delete the packs that no catalog refers to
    reconcile  compares a repaired volume with its catalog; `conflicts` lets the administrator take a side
    restore    makes offline files from the catalog

`decisions` and `expiry` are pure: they say what to copy, release, condemn and delete.  Marks are hints: each step
checks the file again.  Records count, and change only under a lock (`lock_files`).  The `service` and the commands run
the same steps.  This package reaches the volume only through `scoutfs.api`.  docs/design.md#archiving has the reasons,
and docs/spec/08-archive.md the formats.
"""
