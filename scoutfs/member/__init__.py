"""A node's member process, which runs the election agent and the server, and its link to the mount process."""
