"""The options of a client whose operations a test carries out itself."""

from __future__ import annotations

from typing import Any

from tiercluster import Client
from tiercluster.client.setup import api_of
from tiercluster.cluster.cluster_store import ClusterStore
from tiercluster.operations.options import Options, make_options
from tiercluster.values.limits import MAX_VALUE_BYTES


def cluster_options(
    namespace: str, ttl: float | None, serializer: Any, timeout: float, *rest: Any, **named: Any
) -> Options:
    """Call `make_options` for a cluster to which nobody connects."""
    store = ClusterStore(("127.0.0.1:1",), timeout)
    return make_options(store, namespace, ttl, serializer, timeout, *rest, **named)


def preferring_entries(client: Client) -> Client:
    """Make the client store each value that fits as an entry, as a far client does."""
    api_of(client).store.file_bytes = MAX_VALUE_BYTES
    return client
