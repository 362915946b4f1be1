"""Exporting results to archives, and importing them."""
