"""Persistent entries: what the shard knows of its ledger, and when changes reach the disk."""
