"""How keys and values become bytes, and how a reader checks them. No sockets."""
