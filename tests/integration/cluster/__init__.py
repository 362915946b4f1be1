"""Real nodes that start, stop, join and fail."""
