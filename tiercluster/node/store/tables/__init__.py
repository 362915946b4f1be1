"""The in-memory indexes of the entries in the warm and cold tiers. They do no I/O.

The packages `store` and `store.entries` define their terms.
"""
