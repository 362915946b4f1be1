"""The *catalog*: metadata about cached functions and their results.

Listings, `explain` and `prune` read it. A hit does not depend on it.

catalog      reads and writes the entries of one function
entry_keys   the keys of those entries
call_tags    the tags by which an invalidation reaches the callers of a function
records      the entry that describes one result
hits         counts hits in memory until they are written
listings     lists all cached functions
pruning      deletes the results of code that is no longer used
versions     the part of a key that identifies the function's code
reports      the types that users see
"""
