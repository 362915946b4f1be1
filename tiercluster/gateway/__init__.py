"""A gateway that serves Redis clients, so that programs in other languages can use the cache.

It is an ordinary user of `tiercluster.AsyncClient`, and keeps no values of its own. `server` reads
each request with `resp`, and `commands` passes it to `strings`, `keys` or `handshake`.
"""
