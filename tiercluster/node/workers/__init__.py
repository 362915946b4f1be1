"""The threads of a node, which do the I/O and read the clocks for its I/O-free state machines."""
