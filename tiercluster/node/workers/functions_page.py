"""Builds the dashboard's list of cached functions, by querying the cluster as a client would."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from dataclasses import asdict
from typing import Any

import zmq

from tiercluster.calls.api import Api
from tiercluster.calls.failures import Swallowed
from tiercluster.cluster.cluster_store import ClusterStore
from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.memoize.catalog.listings import Listing
from tiercluster.memoize.catalog.reports import short_names
from tiercluster.operations.operations import Operation
from tiercluster.operations.options import make_options
from tiercluster.operations.steps import Step, run, with_deadline
from tiercluster.values.keys import Space

MAX_ENTRIES = 5000  # of the catalog; decoding them takes time from the shard's thread
TIMEOUT_S = 2.5  # for all of it: the port of a machine waits 3 s for its node


def functions_document(seeds: Sequence[str], keys: CurveKeys | None) -> dict[str, Any] | None:
    """Return the statistics of the largest cached functions; None if the cluster fails.

    The document contains no cache keys and no arguments.
    """

    # The query is a generator of operations on the cluster. `run` passes each one to this function.
    def run_step(step: Step) -> None:
        assert isinstance(step, Operation)
        pool.call(step, TIMEOUT_S)

    store = ClusterStore(tuple(seeds), TIMEOUT_S, keys)
    query = Listing(_make_api(store), everywhere=True).limited_stats(MAX_ENTRIES)
    try:
        with closing(store.connect()) as pool:
            deadline = monotonic() + TIMEOUT_S
            all_stats, is_partial = run(with_deadline(deadline, query), run_step)
    except TierclusterError, OSError, zmq.ZMQError:
        return None

    labels = short_names(stats.name for stats in all_stats)
    functions = [asdict(stats) | {"label": labels[stats.name]} for stats in all_stats]
    return {"functions": functions, "partial": is_partial}


def _make_api(store: ClusterStore) -> Api:
    """Return a client API without a namespace, which reads raw bytes and raises on errors."""
    options = make_options(
        store=store,
        namespace="",
        default_ttl=None,
        serializer="bytes",
        timeout=TIMEOUT_S,
        on_error="raise",
    )
    return Api(options, Space(b""), Swallowed())
