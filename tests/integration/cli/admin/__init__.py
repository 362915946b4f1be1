"""The commands of tiercluster/cli/admin."""
