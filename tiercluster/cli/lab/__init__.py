"""Experiments on a cluster: demo, game day and bench. Nothing of the cache imports them."""
