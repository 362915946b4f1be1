"""What a client needs to know about its kind of store, apart from the calls."""

from __future__ import annotations

from contextlib import AbstractContextManager, closing
from typing import TYPE_CHECKING, Any

from tiercluster.errors import NeedsCluster
from tiercluster.store.interface import Connection, Store
from tiercluster.store.options import Options

if TYPE_CHECKING:
    from .cluster import ClusterBackend


class Backend:
    """The part of a client that differs between a cluster and a local directory.

    It holds the store, adapts the client's options to it, and connects background threads to it.
    """

    store: Store

    def arguments(self) -> dict[str, Any]:
        """Return the arguments of `Client` by which a pickled copy finds the store."""
        return {"nodes": self, "credentials": None}

    def stands_for(self) -> object:
        """Return the value that identifies this store when a client is hashed into a cache key."""
        return self.store.location

    def adapted(self, options: Options) -> Options:
        """Return the client's options, adjusted for this kind of store."""
        return options

    def as_cluster(self, feature: str) -> ClusterBackend:
        """Return this backend, for a feature that only a cluster has; else raise NeedsCluster."""
        raise NeedsCluster(
            f"{feature} needs a cluster, and this is a local cache: run `tiercluster start`, and "
            "use tiercluster.Client"
        )

    # --- for background threads -------------------------------------------------------------------

    def connection(self) -> AbstractContextManager[Connection]:
        """Open a connection for a thread."""
        return closing(self.store.connect())

    def follow(self, connection: Any) -> None:
        """Register a connection of the client as a source of the cluster's current addresses.

        Background threads use those addresses for their own connections. A local cache does
        nothing.
        """

    def learn(self) -> None:
        """Save the node addresses that the client knows now, for its background threads.

        The client may be garbage-collected before such a thread connects. A local cache does
        nothing.
        """

    def forget_outages(self) -> None:
        """Tell the client's connections that the store is reachable again."""
