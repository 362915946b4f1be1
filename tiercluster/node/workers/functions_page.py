"""Builds the dashboard's list of cached functions, by querying the cluster as a client would."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from dataclasses import asdict
from time import sleep, thread_time
from typing import Any

import zmq

from tiercluster.cluster.cluster_store import ClusterStore
from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.errors import TierclusterError
from tiercluster.memoize.catalog.listings import Listing
from tiercluster.memoize.catalog.reports import short_names
from tiercluster.operations.operations import Operation
from tiercluster.operations.options import make_options
from tiercluster.operations.steps import Step, run
from tiercluster.procedures.api import Api
from tiercluster.procedures.failures import Swallowed
from tiercluster.values.keys import Space, encode_text
from tiercluster.values.labels import label_of, printable

MAX_FUNCTIONS = 5000  # Each takes some of the node's memory. Their results take none.
TIMEOUT_S = 2.0  # for each request
# The count shares its process with the shard. Once it has used FULL_SPEED_S of CPU time, it follows
# each request with a pause that is PAUSE_FACTOR times the CPU time since the last pause.
FULL_SPEED_S = 1.0
PAUSE_FACTOR = 3


def functions_document(seeds: Sequence[str], keys: CurveKeys | None) -> dict[str, Any] | None:
    """Return the statistics that `tiercluster functions` shows; None if the cluster fails.

    This goes through all results, so it can take minutes. The document contains no cache keys and
    no arguments.
    """
    store = ClusterStore(tuple(seeds), TIMEOUT_S, keys)
    listing = Listing(_make_api(store), everywhere=True, max_functions=MAX_FUNCTIONS)
    working_since = thread_time() + FULL_SPEED_S

    # The listing is a generator of operations on the cluster. `run` passes each to this function.
    def run_step(step: Step) -> None:
        nonlocal working_since
        assert isinstance(step, Operation)
        pool.call(step, TIMEOUT_S)

        work_s = thread_time() - working_since
        if work_s > 0:
            sleep(PAUSE_FACTOR * work_s)
            working_since = thread_time()

    try:
        with closing(store.connect()) as pool:
            unavailable = run(store.components_hiding_entries(), run_step)
            all_stats = run(listing.stats(), run_step)
    except TierclusterError, OSError, zmq.ZMQError:
        return None

    names = short_names(stats.name for stats in all_stats)
    functions = []
    for stats in all_stats:
        labels = {
            "label": printable(encode_text(names[stats.name])),
            "namespace_label": label_of(encode_text(stats.namespace)),
        }
        functions.append(asdict(stats) | labels)

    is_partial = listing.is_partial or bool(unavailable)
    return {"functions": functions, "partial": is_partial, "unavailable": unavailable}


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
