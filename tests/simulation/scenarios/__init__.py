"""Histories that are written out step by step, instead of drawn from a seed."""
