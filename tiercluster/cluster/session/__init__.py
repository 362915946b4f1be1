"""One client's connections: routing, attempts, retries, deadlines."""
