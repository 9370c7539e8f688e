"""Member process of a node: election agent, server, and the link to the mount process."""
