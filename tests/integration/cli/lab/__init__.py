"""The commands of tiercluster/cli/lab."""
