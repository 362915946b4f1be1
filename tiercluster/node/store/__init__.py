"""A node's storage: its tiers, the index of keys, persistent entries, and large values' files."""
