"""The catalog, which lists all archived files on the target: its format, and the ways to write and read it.

The modules:

    catalog, rows      the chain of catalog objects, and their format
    timeline           which object belongs to which time
    index, search      indexes of names and inodes, and the lookup of a path in them
    history, scratch   the directory tree that the catalog describes, and its temporary database
    removals           which deletions in a tree belong to its last removal
    past, access       the attributes that a copy's contents had, and who could reach them
"""
