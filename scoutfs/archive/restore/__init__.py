"""Creation of files from the catalog: restore, undelete, and the resolution of conflicts.

The modules:

    restore               entry point: restore of a volume, and undelete of single files
    builder, new_inodes   creation of a tree, and of each inode in it
    preview, listing      the dry run of an undelete, and the comparison of a directory's past with its present
    imported_trees        projects and limits of the new trees
    conflicts             the choice between a file and a copy that differs from it
"""
