"""The path of a request through the shard thread, and of its answer back. Pure.

The shard's event loop (`loop.py`) turns what arrives into *events*. The core (`core.py`) handles
one event at a time, and returns *effects*, which `outbound.py` sends. The *engine* (`engine.py`)
wires the components that store and replicate data.

A tick runs the timers and one step of the background jobs, at the end of some turns. A *data
request* reads or writes keys, so it needs the lease and must pass the *gate*. An ``identity``
identifies a connection, and a ``rid`` is a request's id. ``now`` is always in monotonic seconds.
"""
