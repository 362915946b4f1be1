"""Predicts a node's hit ratio and load after one of its tiers is drained."""
