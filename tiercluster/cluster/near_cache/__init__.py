"""The near cache: values that a client keeps until their nodes report a change."""
