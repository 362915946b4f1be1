"""Where values are: the directory, moves between tiers, reads, writes and scans. Pure."""
