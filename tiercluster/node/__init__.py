"""One cache node: its worker threads, and the pure cores that they run.

`tiercluster.tiermap` defines the terms for the cluster, such as member, incarnation, slot, owner,
holder, grantor and ledger. These are the terms for the inside of a node, and each folder's
docstring adds its own:

- A *peer* is another node, and a *host* is a machine that runs nodes.
- The *shard* is the thread that owns the store and serves the requests. `--shards N` runs N nodes
  on one host, each with one shard, so those nodes are called the host's shards too.
- The *control worker* is the thread that proposes changes to the tier map.
- The *cold process* is the child process that does all I/O of the disk.
- A *core* decides, and does no I/O. A *turn* is one iteration of a worker's loop, and a *tick* is
  one run of a core's periodic work.
- An *entry* is a key with its value, and a *copy* is one node's instance of it.
- A *row* is a persistent entry in the ledger. Other entries reach the disk in compressed *blocks*,
  which form the *block log*. A large value is stored in files, its *parts*.
- An entry's *worth* is the computing time that it saves per byte, and its *band* is that worth on a
  logarithmic scale. It is *valuable* if it was expensive to compute, or is often read. A *last
  copy* is a valuable entry that no other node has.
- A slot is *incomplete* on a node that may be missing some of its entries. A node without such
  slots is *fully synced*, and one that has kept all its entries through a cluster stop is *intact*.
"""
