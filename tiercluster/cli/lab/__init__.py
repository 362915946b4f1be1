"""Experiments on a cluster: demo and bench. Nothing of the cache imports them."""
