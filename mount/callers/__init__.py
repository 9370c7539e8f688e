"""What the node reads in /proc about the programs that call it."""
