"""The commands that run nodes, and their configuration."""
