"""The local cache, which needs no node."""
