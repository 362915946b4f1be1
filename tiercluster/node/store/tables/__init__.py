"""The in-memory indexes of the values in the warm and cold tiers. They do no I/O."""
