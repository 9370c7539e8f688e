"""Creation of files from the catalog: restore, undelete, and the resolution of conflicts."""
