"""Where a node's entries are, and how they are read, written, scanned and moved. No I/O.

The package `store` defines blocks, addresses and the tiers. In addition:

- A block gets a *number* when it is created, and a *serial* when it is written to the log. An
  entry's *ordinal* is its position in its block. A *mask* has one bit for each entry of a block.
- The *packed index* maps the hashes of keys to addresses. It is sorted, and divided into *leaves*.
- A *walk* goes through the entries of some slots, one *page* at a time.
- A prefix delete leaves a *tombstone*, which hides its entries until a walk has removed them.
- A full log evicts its oldest blocks. The *rescue scan* runs ahead of that, and rewrites the
  entries that should stay. If too much of the log is alive, live entries must go.
- An entry is *demoted* to a lower tier, and *promoted* to the hot tier. The hot tier *pins* small
  entries on which other data depends, which protects them from eviction.
"""
