"""The archiver, which copies files to a target, releases and recalls them, and maintains the totals for quotas.

It has two invariants.  First, a block goes offline only if its copy, read back from the target, has exactly the bytes
that the block has at that moment.  Second, a copy is discarded only after a user changed or deleted the file and
`keep-deleted` has elapsed.  The target alone is enough to rebuild the volume.

    scanner    follows the meta_seq index and updates each file's `marks`: its work queue and its share of the totals
    copier     writes `packs`, adds the files to the `catalog`, and only then stores a copy record on each file
    releaser   compares a file with its copy (`comparison`), and releases it unless it changed in the meantime
    recall     verifies each piece of a copy and stages it; `waiters` picks the next file, and `ranges` the part
    collector  runs periodic rounds that `audit` the archive and delete unreferenced packs
    reconcile  compares a repaired volume with its catalog; `conflicts` lets the administrator choose a side
    restore    creates offline files from the catalog

`decisions` and `expiry` are pure: they decide what to copy, release, condemn and delete.  Marks are only hints, so each
step checks the file again.  Copy records are authoritative, and change only under a lock (`lock_files`).  The `service`
and the commands run the same steps.  This package accesses the volume only through `scoutfs.api`.
See docs/internals/design.md#archiving for the rationale, and docs/spec/08-archive.md for the formats.

Each subfolder imports only those listed above it.  The modules:

    service          the process that runs the jobs beside a mount
    administration   creation of an archive, and changes to its settings

    targets/         the storage that holds an archive, and its packs
    files/           the volume, and the state of each file
    catalog/         the list of all files, kept on the target
    jobs/            copy, release, recall, collection and audit
    restore/         creation of files from the catalog
"""
