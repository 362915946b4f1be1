"""The commands, over the cluster in memory."""
