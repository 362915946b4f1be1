"""The commands with which operators look at a cluster and change it."""
