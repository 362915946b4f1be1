"""The benchmarks, and the limits on what a request may cost."""
