"""The volume as the archiver sees it: its policy, and the state and contents of each file."""
