"""Cached functions: a key for each call, and one computation for each missing result."""
