"""Builds the dashboard's list of cached functions, by querying the cluster as a client would."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import closing
from dataclasses import asdict

import zmq

from tiercluster.calls.api import Api, Swallowed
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
MAX_FUNCTIONS = 20
TIMEOUT_S = 2.5  # for all of it: the port of a machine waits 3 s for its node


def functions_document(seeds: Sequence[str], keys: CurveKeys | None) -> bytes | None:
    """Return the statistics of the largest cached functions as JSON; None if the cluster fails.

    The document contains no cache keys and no arguments.
    """

    def carry_out(step: Step) -> None:
        assert isinstance(step, Operation)
        pool.call(step, TIMEOUT_S)

    store = ClusterStore(tuple(seeds), TIMEOUT_S, keys)
    api = Api(
        make_options(
            store=store,
            namespace="",
            default_ttl=None,
            serializer="bytes",
            timeout=TIMEOUT_S,
            on_error="raise",
        ),
        Space(b""),
        Swallowed(),
    )
    listing = Listing(api, everywhere=True).limited_stats(MAX_ENTRIES)
    try:
        with closing(store.connect()) as pool:
            found, is_partial = run(with_deadline(monotonic() + TIMEOUT_S, listing), carry_out)
    except (TierclusterError, OSError, zmq.ZMQError):
        return None
    names = short_names(stats.name for stats in found)
    shown = [asdict(stats) | {"label": names[stats.name]} for stats in found[:MAX_FUNCTIONS]]
    return json.dumps(
        {"functions": shown, "partial": is_partial or len(found) > len(shown)}
    ).encode()
