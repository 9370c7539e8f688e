"""Targets, the storage that holds an archive, and the packs in which copies are stored there.

The modules:

    targets, s3   the interface of a target, and its implementations for a directory and for S3
    s3_client     boto3's client, and the credentials
    s3_errors     the meaning of each failure of an S3 request
    encrypted     the layer that encrypts the objects of either kind of target
    cipher        the key of an encrypted archive, and the format of its objects
    retries       how long a failed request is repeated
    packs         the format of packs, and of the copy records that point into them
    windows       a cache that lets adjacent small files share one request
    cold          a short memory of cold objects, so that the files in a pack share one thaw
    read_ahead    parallel requests for a large copy
"""
