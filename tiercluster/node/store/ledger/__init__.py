"""The ledger as the shard sees it: its index in memory, its commits, and the removal of orphans.

The ledger has one row for each persistent entry. A row's *id* combines its slot with a *number*
that is never used twice. Changes are queued in memory until a numbered *commit* writes them to the
disk. Each commit has a *header*, from which the next process decides which rows to trust.

A row is *pending* until its commit has succeeded. A key is *dirty* while the disk may have an older
value of it. A persistent entry is *unpersisted* while it waits for a row, because the ledger could
not take it at first.

A row that may be outdated is *hidden*, by giving it the expiry UNCHECKED. It is *suspended* if a
log of the changed keys may still show that it is current. The disk *sweeps* the rows that have
expired, or have stayed hidden.
"""
