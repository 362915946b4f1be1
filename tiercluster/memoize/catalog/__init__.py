"""A record of each result, and counters, for listings and explanations.

catalog    reads and writes the `records`, and the counters that `hits` collects
listings   lists all cached functions
pruning    deletes the results of code that is no longer used
versions   the part of a key that stands for the code
reports    the types that users see
"""
