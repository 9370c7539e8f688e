"""The quorum: leader election, the on-disk quorum blocks, and the agent that each member runs."""
