"""The gateway for clients of Redis."""
