"""Clusters of real processes for tests, and checkers of their clients' results."""
