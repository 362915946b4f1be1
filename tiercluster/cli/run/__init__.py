"""The commands that run nodes, and make their configuration and keys."""
