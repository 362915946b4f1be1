"""Whole clusters of the real cores, under a virtual clock."""

from tests.harness.doubles import hide_doubles

hide_doubles()  # a seed must give the same world with and without pytest
