"""The commands of tiercluster/cli/run."""
