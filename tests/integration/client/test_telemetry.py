"""The reports of the clients in `tiercluster.telemetry`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from opentelemetry import metrics, trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tiercluster.cluster.protocol.messages import Kind, Refusal, Status
from tiercluster.errors import Unavailable
from tiercluster.telemetry import AsyncClient, Client


@pytest.fixture(scope="module")
def exporter() -> InMemorySpanExporter:
    """A provider can be set once in a process."""
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    return exporter


@pytest.fixture
def spans(exporter: InMemorySpanExporter) -> Callable[[], list[Any]]:
    """The names and attributes of the spans of this test."""
    exporter.clear()
    return lambda: [(s.name, dict(s.attributes or {})) for s in exporter.get_finished_spans()]


COMMON = {"db.system.name": "tiercluster", "db.namespace": "shop"}


def test_a_span_tells_the_operation_the_node_and_the_tier(
    triple: ServedCluster, spans: Any
) -> None:
    with Client(triple.address, timeout=30, namespace="shop") as client:
        client.set("k", 1)
        assert client.get("k") == 1
        assert client.namespaced("shop").get_many(f"k{i}" for i in range(100)) == {}
        owner = client.explain("k").owner
    stored, found, many = spans()[:3]
    common = COMMON | {"tiercluster.degraded": False}
    here = common | {"tiercluster.node": owner}
    assert stored == ("STORE", here | {"db.operation.name": "STORE"})
    assert found == ("GET", here | {"db.operation.name": "GET", "tiercluster.tier": "hot"})
    assert many == ("GET", common | {"db.operation.name": "GET", "db.operation.batch.size": 100})


def test_a_span_tells_that_another_node_stands_in(triple: ServedCluster, spans: Any) -> None:
    with Client(triple.address, timeout=30, namespace="shop") as client:
        client.set("k", 1)
        triple.down(client.explain("k").owner)
        client.set("k", 2)
    degraded = [told["tiercluster.degraded"] for name, told in spans() if name == "STORE"]
    assert degraded == [False, True]


def test_a_failure_and_its_time_are_reported(triple: ServedCluster, spans: Any) -> None:
    reader = InMemoryMetricReader()
    metrics.set_meter_provider(MeterProvider([reader]))
    for node in triple.nodes.values():
        node.script(Kind.GET, lambda _: (Status.SHED, Refusal("full"), b""))

    async def test() -> None:
        async with AsyncClient(triple.address, timeout=WAIT_TIMEOUT_S, namespace="shop") as client:
            await client.set("k", 1)
            with pytest.raises(Unavailable):
                await client.get("k")

    asyncio.run(test())
    assert [told.get("error.type") for _, told in spans()] == [None, "Unavailable"]
    data = reader.get_metrics_data()
    assert data is not None
    (metric,) = data.resource_metrics[0].scope_metrics[0].metrics
    assert metric.name == "db.client.operation.duration"
    counts = {p.attributes["db.operation.name"]: p.count for p in metric.data.data_points}
    assert counts == {"STORE": 1, "GET": 1}
