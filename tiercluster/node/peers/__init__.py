"""What a node agrees on with its peers: leases and replicas. Pure."""
