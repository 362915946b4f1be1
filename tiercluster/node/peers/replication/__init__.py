"""Replication: keeps the copies of each slot equal on its owner and its replicas. Pure.

**Writes.** An owner sends its changes (*ops*) to each replica in a *stream* of numbered messages
(`sender`, `stream`), which the replica applies in order and *confirms* (`receiver`). An answer to a
client is *held* until the replicas have confirmed its keys. A *clear* is a prefix delete. A change
is *in flight* while some holder, or its ledger, may be missing it.

**A dead owner.** Its last changes may have reached only some replicas, so each replica keeps them
as its *uncommitted suffix*, and a new owner resends them. A change that the new owner never got is
a *divergent write* (`uncommitted_suffix`).

**Gaps.** A node that may have missed writes of a slot hides the slot's entries, by raising its
*minimum epoch* (`replica_state`). The hidden entries on disk are unchecked until the owner says
that they are current (`check`). The slot is incomplete until a backfill has copied what is
missing (`backfill_requests`, `backfill`). Losses are numbered, and a backfill repairs only those up
to the *loss number* with which it was requested.

**Absences.** While a holder is away, the others keep a *change log* of the keys that change. The
absent holder's rows are suspended, and those that the log does not name are *restored* when it
returns (`peering`, `guest_slots`).

**Full disks.** Holders evict and decline rows separately, so they *offer* each other the valuable
ones that may be missing a copy (`reconciler`, `offers`, `intake`).
"""
