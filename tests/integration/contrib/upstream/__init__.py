"""Runs the tests that the maintainers of frameworks wrote for caches, on the adapters."""
