"""Adapters that let web frameworks and caching libraries keep their caches in the cluster.

Each module imports its own framework, so only the adapters in use are loaded.
"""
