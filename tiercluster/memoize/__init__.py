"""Cached functions: a key for each call, and one computation for each missing result.

    cached_calls    what a call of a decorated function does; start here
    batches, rows   the same for a function of a list, whose items are cached one by one
    results, claims storing a result, unless an invalidation has come since the function began
    function_keys   the key and the tags of a call
    default_keys    the key that covers all that a call is seen to depend on, which is built from:
      arguments       the arguments by parameter, without the ignored ones
      fingerprints    hashes of values, by way of `states` (the general rule), `models` (its
                      exceptions) and `references` (the files that an object names)
      changes, roles  whether a function has changed an argument, or only filled its caches
      reach           the user's code and variables that a function can get to, by way of
                      `bytecode` (what code uses), `origins` (whose it is) and `variables`
      files, outside  the contents of paths, and the ``depends_on`` option
    runs            one run of the function, and what its key does not describe:
      watching        the files and variables that Python is seen to read
      named_files     the files that its strings name for native code; `environment` for variables
      recording       which of those are inputs
      traces          those inputs, stored with the result and checked at a hit
      trust           what the trace of a writer without the reader's secret may ask about
      slots           several results of one call, for colleagues whose inputs differ
    catalog         a record of each result (`records`), and the counters that `hits` adds to
    explanations    why a call misses; `reports` has the types that users see
    caveats         a function's warnings
    bugs            running without the cache after an unexpected error
    autoreload      following the reloads of IPython
    switches        turning cached functions off, or making them strict
    single_flight   computing a missing value once while other callers wait; also `get_or_set`

The objects that the decorator returns are in `client/functions.py`.
"""
