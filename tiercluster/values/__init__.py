"""Converts keys and values to bytes and back, without doing any network I/O."""
