"""Stores a node's data in memory and on disk. Pure: the cold process does the disk I/O.

The package `tiercluster.node` defines the terms of the cluster. These are the store's own.

**Where data is.** An entry starts in the *hot* tier. From there it is packed into a compressed
block, which stays in the *warm* tier and then moves to the log on disk. A persistent entry is a
row of the ledger instead. An entry's *address* locates it in a block or in the ledger, and its
head is its key and metadata without the value.

**Large values.** A large value is stored in immutable files, its parts. Its key holds only a
manifest that lists them. A value is *dead* once nobody can read it, because it was deleted,
replaced or lost.

**Eviction.** Rows and large values share one order of eviction (`operations/ranking.py`). An *extra
copy* is one that this node stores only in place of an absent node or disk.

**Missed writes.** After this node may have missed writes to a slot, the slot's entries are
*unchecked*: they get the expiry UNCHECKED, which hides them until they are shown to be current.

**Prefix deletes.** A *selector* describes the keys that a delete of many keys applies to
(`operations/selectors.py`).

**Time.** The shard handles one event in each turn, and background work advances at each tick.
Times are monotonic seconds, and ``now`` is the time of the current turn.
"""
