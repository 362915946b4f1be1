"""The tests under Wine, and the list of tests that run on Windows."""
