"""What calls and stores agree on: operations, steps, the form of large values, and `Store`."""
