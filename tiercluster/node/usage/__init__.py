"""Who fills the cache, and who reads it: figures by namespace, hot keys, large keys and quotas.

The entries below the hot tier are found in a packed index, which has only hashes of their keys.
It is sorted, so that a namespace's entries are neighbours, and is divided into leaves. An entry's
size is recorded as a *size class*, which is a position in BYTES_BY_SIZE_CLASS.

Both the census and the quotas work in small steps. They are generators that yield the estimated
microseconds of each step.
"""
