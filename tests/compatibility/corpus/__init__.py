"""Other people's code, with only a decorator added: does a second process get the right hit?

Each module in `groups` lists its `CASES`. ``python -m tests.compatibility.corpus`` prints the
table of docs/concepts/benchmarks.md, and `test_corpus` holds tiercluster to it.
"""
