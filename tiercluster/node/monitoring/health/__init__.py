"""Derives the cluster's health problems from the statuses that its nodes report."""
