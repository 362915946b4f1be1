"""Decides which changes to the tier map this node proposes: failures, recoveries, membership.

Nothing in this package performs I/O or reads a clock.
"""
