"""Cached functions: a key for each call, and one computation for each missing result.

A result may be returned only while everything that the function depends on is unchanged.

1. What is known before the call is hashed into the *key*: the arguments, and the user's code and
   variables that the function can get to by name, which is its *reach*.
2. What shows only during the run, such as the files that it opens, is stored with the result as
   its *trace*, and is checked at each hit.
3. What can be neither hashed nor checked is a *hidden input*. A call that has one is not stored.

Checking the inputs must cost less than running the function. So a large value is hashed once and
then only checked for changes, only the part of a variable that the code reads is hashed, and a
large package is represented by its source files. Where checking still costs more, the function
runs without the cache.

    derive the key --> read --found, and its trace holds--> return it
                         '--> run, watched --> check that the inputs are unchanged --> store

Each folder imports only those below it, and lists its modules in its own docstring.

    calls/     what a call does; start at `cached_calls`
    keeping/   what has changed since results were stored, for `outdated` and `keep`
    pickles/   results that need pickle
    keys/      the key of a call
    reach/     the code and variables that a function can get to
    inputs/    files, environment variables and URLs; the trace
    hashing/   hashes of values
    catalog/   records and counters, for listings and explanations
    code/      facts about bytecode and modules
    symbols    the names of the things in a key
    hidden_inputs  what no hit could check, and how to declare it
    bugs, caveats, switches: falling back to the plain function, warning, and turning caching off

The objects that the decorator returns are in `client/functions.py`.
"""
