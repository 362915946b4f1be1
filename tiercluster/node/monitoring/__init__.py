"""What a node and a cluster say about themselves: health, the dashboard and metrics. Pure."""
