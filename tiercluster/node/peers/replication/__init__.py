"""Replication: sending and receiving changes, and the slots that are replicated here. Pure."""
