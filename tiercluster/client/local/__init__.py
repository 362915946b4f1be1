"""`tiercluster.local`: clients of a node on this machine, which they start if none runs."""
