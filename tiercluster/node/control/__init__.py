"""Decides which changes to the tier map this node proposes: failures, recoveries, membership.

`coordinator.py` lists the components. Each compares the map with what this node knows, and returns
the *proposals* that it wants committed. A proposal is repeated until the map shows its outcome, and
its command gets an id only when it is sent. Nothing here performs I/O or reads a clock.

Besides the terms of `tiercluster.tiermap` and `tiercluster.node`, the package uses these:

- ``me`` is this node's own record in the map.
- A *barrier* is a no-op command. Once a node has applied its own barrier, it has applied everything
  that was committed before. A starting node has *caught up* when its first barrier is done.
- A node gets its maps from its own *Raft worker*, or else through a *subscription* to a peer.
- In a *handover*, a node that is stopping or being drained serves until its peers have its entries.
"""
