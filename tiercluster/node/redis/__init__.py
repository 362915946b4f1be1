"""The Redis front end: translates the Redis protocol and commands to our own requests."""
