"""Commands that read the files of a volume, which need not be mounted.

The modules:

    cat, cp/, df, find, get_fiemap, ls, stat, tree, xattr
                        one command each
    arguments, mounts   the volume and paths on the command line, and the devices behind a mount
    expression          the expressions of `find`
    describe, listing   formatting of inodes, and the columns of `ls`
    problems            errors after which a command continues
"""
