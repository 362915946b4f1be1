"""How a request reaches the right node: routing, messages, sockets and retries."""
