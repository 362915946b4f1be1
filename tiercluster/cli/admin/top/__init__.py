"""`tiercluster top`: the cluster live, with keys to act on it."""
