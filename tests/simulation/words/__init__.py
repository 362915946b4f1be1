"""Worlds in which the real commands run, and what they say is compared with what is so."""
