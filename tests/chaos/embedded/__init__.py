"""The embedded store under real faults."""
