"""What clients and nodes must agree on: messages, keys, values and routing. No sockets."""
