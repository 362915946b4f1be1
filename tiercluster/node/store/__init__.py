"""Where a node's values are: its tiers, the directory of entries, the ledger, and the parts."""
