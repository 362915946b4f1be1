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
    """The store of a client, with the settings and the connections that depend on its kind."""

    store: Store

    def arguments(self) -> dict[str, Any]:
        """Return the arguments of `Client` by which a pickled copy finds the store."""
        return {"nodes": self, "credentials": None}

    def stands_for(self) -> object:
        """Return what represents the store in the key of a cached function."""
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
        """Register a connection of the client, from which `learn` takes the store's addresses."""

    def learn(self) -> None:
        """Save the addresses that the client knows: it may be gone before a thread starts."""

    def forget_outages(self) -> None:
        """Tell the client's connections that the store is reachable again."""
