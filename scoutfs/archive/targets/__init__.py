"""Targets, the storage that holds an archive, and the packs in which copies are stored there.

The modules:

    targets, s3   the interface of a target, and its implementations for a directory and for S3
    packs         the format of packs, and of the copy records that point into them
    windows       a cache that lets adjacent small files share one request
    read_ahead    parallel requests for a large copy
"""
