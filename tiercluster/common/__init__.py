"""Small modules that every other package may use: clocks, addresses, files, the message codec."""
