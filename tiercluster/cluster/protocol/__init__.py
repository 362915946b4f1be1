"""What clients and nodes must agree on: messages, their encoding, and routing. No sockets."""
