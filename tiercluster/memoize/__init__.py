"""Cached functions: a key for each call, and one computation for each missing result.

    cached_calls    what a call of a decorated function does; start here
    function_keys   the key and the tags of a call
    fingerprints    the hashes of code and arguments from which default keys are built
    single_flight   computing a missing value once while other callers wait; also `get_or_set`

The objects that the decorator returns are in `client/functions.py`.
"""
