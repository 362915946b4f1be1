"""Sockets: how they are set up, listen, dial and wait, for clients, nodes and Raft."""
