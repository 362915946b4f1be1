"""Drop-in replacements for the clients that report to OpenTelemetry.

They require the ``opentelemetry`` extra, and use the tracer and meter providers that the
application has configured.

Each request to the cluster creates a span and is recorded in the ``db.client.operation.duration``
histogram. Names follow OpenTelemetry's semantic conventions for databases. Spans never contain
keys or values.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from time import perf_counter
from typing import Any

from opentelemetry import metrics, trace

from tiercluster import __version__
from tiercluster.client import async_client, client
from tiercluster.cluster.protocol.routing import Router, slots_of
from tiercluster.cluster.session.operations import MapOp, router_of
from tiercluster.errors import TierclusterError, public_name
from tiercluster.operations.operations import FoundIn, GetOp, Operation
from tiercluster.operations.steps import Step
from tiercluster.procedures.api import TIER_NAMES

__all__ = ["AsyncClient", "Client"]

BUCKETS_S = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 5)

# Both use the providers that the program sets, even if it sets them later.
_tracer = trace.get_tracer("tiercluster", __version__)
_duration = metrics.get_meter("tiercluster", __version__).create_histogram(
    "db.client.operation.duration",
    unit="s",
    description="Duration of requests to the cluster, including retries",
    explicit_bucket_boundaries_advisory=BUCKETS_S,
)


class Client(client.Client):
    """A `tiercluster.Client` that creates a span for each request. The API is the same."""

    def _execute_step(self, step: Step) -> Any:
        if not isinstance(step, Operation):
            return super()._execute_step(step)
        with _record_request(step, self.namespace):
            return super()._execute_step(step)


class AsyncClient(async_client.AsyncClient):
    """A `tiercluster.AsyncClient` that creates a span for each request. The API is the same."""

    async def _execute_step(self, step: Step) -> Any:
        if not isinstance(step, Operation):
            return await super()._execute_step(step)
        with _record_request(step, self.namespace):
            return await super()._execute_step(step)


@contextmanager
def _record_request(operation: Operation, namespace: str) -> Iterator[None]:
    """Create a span around a request to the cluster, and record the request's duration."""
    name = operation.name or type(operation).__name__
    started_at = perf_counter()
    attributes: dict[str, str | bool] = {
        "db.system.name": "tiercluster",
        "db.operation.name": name,
        "db.namespace": namespace,
    }
    if type(operation) is GetOp and len(operation.keys) == 1:
        operation.meta = True  # Ask the node to report which tier had the value.

    with _tracer.start_as_current_span(name, kind=trace.SpanKind.CLIENT) as span:
        try:
            yield
        except BaseException as error:
            if isinstance(error, TierclusterError):
                attributes["error.type"] = public_name(error)
            else:
                attributes["error.type"] = type(error).__name__
            raise
        finally:
            attributes |= _responder_attributes(operation)
            span.set_attributes(attributes)
            if len(operation.keys) > 1:
                span.set_attribute("db.operation.batch.size", len(operation.keys))
            _duration.record(perf_counter() - started_at, attributes)


def _responder_attributes(operation: Operation) -> dict[str, str | bool]:
    """Return the span attributes that describe who answered a request.

    They are the node (if only one was asked), the tier of a hit, and whether a substitute answered
    for a node or tier that is out of service.
    """
    attributes: dict[str, str | bool] = {}
    router = router_of(operation)
    if not operation.answered_by or router is None:
        return attributes

    if len(operation.keys) == 1 or router.sole_owner(operation.keys):
        attributes["tiercluster.node"] = operation.answered_by

    hit = None
    if type(operation) is GetOp and operation.meta:
        hit = operation.found(0)
    if hit is not None:
        attributes["tiercluster.tier"] = TIER_NAMES.get(hit.found_in, "")

    is_from_replica = hit is not None and hit.found_in == FoundIn.REMOTE
    attributes["tiercluster.degraded"] = is_from_replica or _has_substitute(router, operation)
    return attributes


def _has_substitute(router: Router, operation: Operation) -> bool:
    """Return whether any key of a request is owned by a node other than its preferred one."""
    if operation.node or isinstance(operation, MapOp):
        return False  # The request is addressed to a member, not routed by key.

    are_all_members_serving = len(router.tier_map.serving) == len(router.members)
    if are_all_members_serving:
        return False

    slots = set(slots_of(operation.keys))
    return any(router.owner(slot) != router.ring.preference(slot)[0] for slot in slots)
