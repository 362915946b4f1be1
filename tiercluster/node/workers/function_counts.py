"""Keeps the dashboard's statistics of cached functions, and counts them again in a thread.

A count takes longer the more results there are, so an HTTP request cannot wait for its end. Only a
request starts a count, so a node does no counting while nobody views its dashboard.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

import structlog

from tiercluster.common.clock import monotonic
from tiercluster.node.monitoring.node_view import NodeView
from tiercluster.tiermap import TierMap

REST_S = 15.0  # between two counts; after a longer count, the rest is as long as that count
MIN_REST_S = 1.0  # if the cluster has changed
WAIT_S = 2.5  # of the request that starts a count; the port of a machine waits 3 s for its node
NO_FUNCTIONS: Mapping[str, Any] = {
    "functions": (),
    "partial": False,
    "unavailable": (),
    "outdated": False,
    "counting": False,
    "time": None,
}

log = structlog.get_logger("tiercluster.http")


class FunctionCounts:
    """The latest statistics of the cached functions. It is thread-safe.

    Args:
        count: Returns the fields ``functions``, ``partial`` and ``unavailable``; None if the
            cluster cannot be read.
    """

    def __init__(self, count: Callable[[TierMap], dict[str, Any] | None]) -> None:
        self._count = count
        self._lock = threading.Lock()
        self._document = dict(NO_FUNCTIONS)  # is replaced, and never changed
        self._ended_at = -math.inf  # of the last count
        self._rest_s = REST_S
        self._cluster_state: tuple[int, bool] | None = None  # at its start: (map version, serving)

    def latest(self, view: NodeView) -> Mapping[str, Any]:
        """Return the body of /functions.json, and start a new count if one is due."""
        with self._lock:
            # A change in the cluster, such as a lost node, can make the figures wrong early.
            cluster_state = view.map.version, view.serving
            rest_s = self._rest_s if cluster_state == self._cluster_state else MIN_REST_S
            if self._document["counting"] or monotonic() - self._ended_at < rest_s:
                return self._document

            thread = threading.Thread(target=self._count_again, args=(view.map,), daemon=True)
            thread.start()
            self._document = self._document | {"counting": True}
            self._cluster_state = cluster_state

        thread.join(WAIT_S)
        return self._document

    def _count_again(self, tier_map: TierMap) -> None:
        """Replace the statistics, or mark them as outdated if the cluster cannot be read."""
        started_at = monotonic()
        unix_time = time.time()
        try:
            counted = self._count(tier_map)
        except Exception as error:  # noqa: BLE001 - the outermost handler of this thread
            counted = None
            log.error(
                "http_failed",
                error=repr(error),
                effect="the dashboard cannot list the cached functions",
                remedy="please report this as a bug",
            )

        with self._lock:
            self._ended_at = monotonic()
            self._rest_s = max(REST_S, self._ended_at - started_at)
            changes: dict[str, Any]
            if counted is None:
                changes = {"partial": True, "outdated": True}
            else:
                changes = counted | {"outdated": False, "time": unix_time}
            self._document = self._document | changes | {"counting": False}
