"""Planned work: drains, and restarts with the data on disk."""
