"""The contract between client calls and stores: operations, steps, large values, and `Store`."""
