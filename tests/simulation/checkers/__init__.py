"""The invariants and promises that every simulated world is checked against."""
