"""Metrics, alerts and the status page."""
