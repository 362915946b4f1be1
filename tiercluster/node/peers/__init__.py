"""What a node agrees on with other members: leases, replicas and locks. Pure."""
