"""A node as a monitor sees it."""

from __future__ import annotations

from collections import Counter

from tests.harness.joins import joined
from tiercluster.node.common.messages import ShardStats, TierStats
from tiercluster.node.control.coordinator import Coordinator
from tiercluster.node.monitoring.page.monitoring import metrics_text
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import MapState, apply
from tiercluster.tiermap.raft import Applied


class Monitored:
    """A coordinator and the metrics of its view."""

    def __init__(self) -> None:
        self.node = Coordinator(NodeSettings(), "t", lambda: "id", lambda: 0.5, 0.0)
        first, second = (joined(n, cluster="default", raft=f"{n}:2") for n in ("n1", "n2"))
        self.state = apply(apply(MapState(), first), second)
        self.tell(Applied(self.state))
        self.count()

    def tell(self, event: object) -> None:
        self.node.handle(event, 0.0, 0.0)  # type: ignore[arg-type]

    def count(self, breaker: str = "closed", **counters: int) -> None:
        breakers = ("closed", "closed", breaker)
        self.tell(ShardStats((TierStats(1, 2, 3, 4, 5),) * 3, tuple(counters.items()), breakers))

    def metrics(self) -> str:
        return metrics_text(self.node.view(), Counter()).decode()

    def metric(self, name: str) -> float | None:
        found = {}
        for line in self.metrics().splitlines():
            if not line.startswith("#"):
                series, _, value = line.rpartition(" ")
                found[series] = float(value)
        return found.get(f"tiercluster_{name}")

    def event(self, kind: str) -> float | None:
        return self.metric(f'node_events_total{{kind="{kind}"}}')
