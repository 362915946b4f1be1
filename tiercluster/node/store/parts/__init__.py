"""The parts of large values on this node: room, transfers, replicas and removal. Pure."""
