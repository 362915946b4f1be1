"""What a node agrees on with other members: leases and replicas. Pure."""
