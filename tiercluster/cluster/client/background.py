"""Connections for a client's background threads, which begin with what the client knows."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from tiercluster.cluster.routing.router import Router
from tiercluster.cluster.session.connection import CurveKeys
from tiercluster.cluster.session.pool import Pool


class Connection(Protocol):
    """What a client calls the cluster with."""

    keys: CurveKeys | None

    @property
    def router(self) -> Router | None: ...


class Background:
    """A thread is most needed when a node has failed, and that may have been the only seed. So its
    connections begin with the newest map. The client's own are referred to only weakly."""

    def __init__(self, seeds: tuple[str, ...], connection: Connection) -> None:
        self._seeds, self._keys = seeds, connection.keys
        self._router = connection.router
        self._followed = [weakref.ref(connection)]

    def follow(self, connection: Connection) -> None:
        """Learn the members from this connection, too."""
        self._followed = [*(one for one in self._followed if one()), weakref.ref(connection)]

    def learn(self) -> None:
        """Remember the newest map: the client may be gone before the thread begins."""
        connections = filter(None, [followed() for followed in self._followed])
        routers = [*filter(None, [connection.router for connection in connections])]
        clusters, known = {router.tier_map.identity for router in routers}, self._router
        if clusters and known is not None and known.tier_map.identity not in clusters:
            self._router = None  # the cluster was recreated, so its versions have begun anew
        self._keep(*routers)

    def _keep(self, *routers: Router | None) -> None:
        known = filter(None, (*routers, self._router))
        self._router = max(known, key=lambda router: router.version, default=None)

    @contextmanager
    def pool(self) -> Iterator[Pool]:
        self.learn()
        pool = Pool(self._seeds, self._keys, self._router)
        try:
            yield pool
        finally:
            self._keep(pool.router)
            pool.close()
