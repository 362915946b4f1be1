"""The *catalog*: metadata about cached functions and their results.

Listings, `explain` and `prune` read it. Only a hit under an earlier key depends on it. These terms
are used throughout the package:

record        the catalog entry that describes one result
code version  the hash of a function's code and globals, which is a part of each default key
default key   a key that tiercluster derives, as opposed to a *custom key* from ``key=``
item result   the result for one item of a batched function; most quick ones have no record

catalog       reads and writes the entries of one function
entries      parses, reads and writes entries of any function
clearing     deletes the results of one function
stored       checks which results still exist
result_lists lists the results of one function
exported     the records in archives
entry_keys    the keys of those entries
call_tags     the tags by which an invalidation reaches the callers of a function
records       the entry that describes one result
hits          counts hits in memory until they are written
listings      lists all cached functions
revisions     the entries with the revisions and the kept changes, which `keeping` explains
kept          keeps a change, and finds the code whose results are kept
losses        estimates the results that a change sets aside
pruning       deletes the results of code that is no longer used
versions      the part of a key that identifies the function's code
reports       the types that users see
"""
