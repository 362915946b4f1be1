"""What the benchmarks share: servers, cached functions, rounds, and the output."""
