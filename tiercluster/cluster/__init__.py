"""How a request reaches the right node: routing, messages, sockets, retries and the near cache."""
