"""The volume as the archiver sees it: its policy, and the state and contents of each file.

The modules:

    volume                          the handle on a volume and its target
    key_note                        the note with the key of an encrypted archive
    policy, bandwidth               the archive's settings, and the schedule that is one of them
    orders                          the administrator's orders to pause and to leave
    throttle                        each process's share of the bandwidth
    lock_files                      the locks that all hosts share
    marks                           a file's state, and the xattrs that put it into work queues and totals
    scanner                         updates of the marks, following the meta_seq index
    quotas                          limits, as rules over these totals
    decisions                       when to copy a file, and whether to release it
    recency                         which files to release first
    ranges                          which part of a file to recall for a reader
    contents, comparison            reading a file or its copy, and comparing the two
    clock, descriptors, inode_set   small helpers
"""
