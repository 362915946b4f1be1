"""Fingerprints: hashes of values that are the same in every process.

fingerprints       the walk through a value; start here
columns            many values of one class at once
states, models     what an object consists of: the general rule, and its exceptions
bookkeeping        the attributes of libraries' objects that do not count
clients, secrets   what counts of an API client, and which credentials do not
constants          the values that were declared not to change
references         the files and environment variables that an object names
cache_attributes   which attributes of an object are its own caches
changes            whether a function has changed a value, or only filled those caches
"""
