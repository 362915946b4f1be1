"""A cluster in memory: real map, real machine and guard, no network; and a client of a dict."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import cbor2

from tests.harness.voters import with_voters_ready
from tiercluster import Item, Placement
from tiercluster.cli.connections import look_through
from tiercluster.cli.session import Invocation
from tiercluster.cluster.errors import Refused, TierclusterError, Unavailable, UnknownRef
from tiercluster.cluster.protocol.messages import Decided, Report
from tiercluster.cluster.protocol.node_status import NodeStatus, decode_status
from tiercluster.node.health.view import View
from tiercluster.tiermap import (
    Command,
    Drained,
    Event,
    MapState,
    NodeFilled,
    NodeJoined,
    NodeStopped,
    Rebalanced,
    TierFailed,
    TierMap,
    TierRef,
    apply,
    outcome_of,
)

NODES = ("n1", "n2", "n3")


def joined(node: str) -> NodeJoined:
    at = int(node[1:])
    return NodeJoined(
        id=f"join-{node}",
        by=node,
        time=1000.0 + at,
        node=node,
        cluster="c1",
        address=f"127.0.0.1:{7700 + at}",
        raft=f"127.0.0.1:{7800 + at}",
        incarnation=f"{node}-a",
    )


def failed(ref: str, generation: int = 1) -> TierFailed:
    evidence = (("failures", 15), ("kind", "io_error"))
    return TierFailed(
        id=f"fail-{ref}",
        by=ref.partition("/")[0],
        time=2000.0,
        ref=TierRef.parse(ref),
        generation=generation,
        reason="15 of 15 operations failed: io_error",
        evidence=evidence,
    )


def drained(ref: str) -> Drained:
    parsed = TierRef.parse(ref)
    return Drained(
        id=f"drained-{ref}",
        by=parsed.node,
        node=parsed.node,
        tiers=(parsed.tier,),
        incarnation=f"{parsed.node}-a",
    )


def stopped(node: str) -> NodeStopped:
    return NodeStopped(id=f"stop-{node}", by=node, node=node, incarnation=f"{node}-a")


@dataclass
class FakeCluster:
    """``later``: commands applied one per watch, as nodes would propose them. ``silent``: nodes
    that do not answer. ``trouble``: the error that every admin call raises."""

    state: MapState = field(default_factory=MapState)
    later: list[Command] = field(default_factory=list)
    silent: set[str] = field(default_factory=set)
    trouble: TierclusterError | None = None
    trouble_of_proposals: TierclusterError | None = None
    said: dict[str, dict[str, Any]] = field(default_factory=dict)
    faults: list[tuple[Any, ...]] = field(default_factory=list)
    allows_faults: bool = True
    probe_answer: dict[str, Any] = field(default_factory=lambda: {"ok": True, "took_ms": 2.0})
    broken: set[str] = field(default_factory=set)  # tiers whose probes fail
    lagging: list[TierMap] = field(default_factory=list)  # reported first by the members
    on_watch: Callable[[], None] = lambda: None

    def __post_init__(self) -> None:
        for node in NODES:
            self.apply(joined(node))

    @property
    def map(self) -> TierMap:
        return self.state.map

    def apply(self, command: Command) -> None:
        """Nodes hold no data, so they finish filling at once."""
        cannot_vote = self.silent | {
            n for n, said in self.said.items() if not said.get("voting", 1)
        }
        self.state = with_voters_ready(apply(self.state, command), but=cannot_vote)
        for member in self.map.members:
            if member.fills:
                name, incarnation = (
                    f"filled {member.incarnation}@{self.map.version}",
                    member.incarnation,
                )
                filled = NodeFilled(
                    id=name,
                    by=member.id,
                    node=member.id,
                    incarnation=incarnation,
                    known=self.map.version,
                )
                self.state = apply(self.state, filled)
        if self.map.old_ring:
            name = f"rebalanced {self.map.version}"
            rebalanced = Rebalanced(id=name, by="n1", known=self.map.version)
            self.state = apply(self.state, rebalanced)

    def status_dict(self, node: str) -> dict[str, Any]:
        tiers = [
            {
                "tier": tier,
                "entries": 10,
                "bytes": 2048,
                "capacity_bytes": 2**20,
                "hits": 30,
                "misses": 10,
                "breaker": "closed",
            }
            for tier in ("hot", "warm", "cold")
        ]
        told = {
            "id": node,
            "version": self.map.version,
            "ring_version": self.map.ring_version,
            "raft": f"{node}:7801",
            "leader": "n1",
            "quorum": True,
            "voting": True,
            "note": "",
            "serving": True,
            "serving_reason": "",
            "map_age_s": 0.5,
            "uptime_s": 60.0,
            "tiers": tiers,
            "counters": {},
            "pid": 1,
            "digest": self.map.digest,
            "allows_faults": self.allows_faults,
        }
        told |= self.said.get(node, {})
        return {"hears_quorum": told["quorum"]} | told

    def status(self, node: str) -> NodeStatus:
        return status_from(self.status_dict(node))

    def view(self) -> View:
        return look_through(FakeAdmin(self))


def status_from(plain: dict[str, Any]) -> NodeStatus:
    return decode_status(Report(cbor2.dumps(plain)))


class FakeAdmin:
    """The calls of `tiercluster.cluster.client.admin.Admin`."""

    def __init__(self, cluster: FakeCluster) -> None:
        self._cluster = cluster

    def _check(self) -> None:
        if self._cluster.trouble is not None:
            raise self._cluster.trouble

    def hello(self) -> TierMap:
        self._check()
        lagging = self._cluster.lagging
        return lagging.pop(0) if lagging else self._cluster.map

    def propose(self, command: Command) -> Decided:
        self._check()
        if self._cluster.trouble_of_proposals is not None:
            raise self._cluster.trouble_of_proposals
        self._cluster.apply(command)
        outcome = outcome_of(self._cluster.state, command.id)
        assert outcome is not None
        return Decided(str(outcome.code), outcome.reason, outcome.version)

    def status_of(self, address: str) -> NodeStatus | None:
        found = next((m.id for m in self._cluster.map.members if m.address == address), None)
        if found is None or found in self._cluster.silent:
            return None
        return self._cluster.status(found)

    def events(self, since: int) -> list[Event]:
        self._check()
        return [event for event in self._cluster.state.events if event.version > since]

    def fault(
        self, node: str, tier: str, kind: str, ms: float, rate: float, for_ms: float = 0.0
    ) -> None:
        if not self._cluster.allows_faults:
            raise Refused(f"{node} runs without --allow-faults")
        self._cluster.faults.append((node, tier, kind, ms, rate, for_ms))

    def node_fault(self, node: str, kind: str, for_ms: float = 0.0) -> None:
        if not self._cluster.allows_faults:
            raise Refused(f"{node} runs without --allow-faults")
        self._cluster.faults.append((node, kind, for_ms))

    def probe(self, node: str, tier: str) -> dict[str, Any]:
        if node not in {member.id for member in self._cluster.map.present}:
            raise UnknownRef(f"{node}/{tier}")
        if node in self._cluster.silent:
            raise Unavailable(f"no answer from {node}")
        if f"{node}/{tier}" in self._cluster.broken:
            return {"ok": False, "failure": "io_error", "detail": "EIO", "took_ms": 1.0}
        return dict(self._cluster.probe_answer)

    def watch(self, version: int, timeout: float) -> TierMap:
        self._check()
        self._cluster.on_watch()
        if self._cluster.later:
            self._cluster.apply(self._cluster.later.pop(0))
        return self._cluster.map

    def close(self) -> None:
        pass


class FakeClient:
    """The calls of `tiercluster.Client` that the commands make."""

    def __init__(self, store: dict[str, Any], trouble: Exception | None = None) -> None:
        self.store = store
        self.ttls: dict[str, float | None] = {}
        self.trouble = trouble
        self.full = False

    def _check(self) -> None:
        if self.trouble is not None:
            raise self.trouble

    def get(self, key: str, default: Any = None) -> Any:
        self._check()
        return self.store.get(key, default)

    def gets(self, key: str) -> Item[Any] | None:
        self._check()
        if key not in self.store:
            return None
        return Item(self.store[key], 7, self.ttls.get(key), "hot", "n1", False)

    def get_many(self, keys: list[str]) -> dict[str, Any]:
        self._check()
        return {key: self.store[key] for key in keys if key in self.store}

    def set(self, key: str, value: Any, ttl: float | None = None) -> bool:
        self._check()
        if self.full:
            return False
        self.store[key], self.ttls[key] = value, ttl
        return True

    def set_many(self, mapping: dict[str, Any], ttl: float | None = None) -> list[str]:
        return [key for key, value in mapping.items() if not self.set(key, value, ttl)]

    def delete(self, key: str) -> bool:
        self._check()
        return self.store.pop(key, self) is not self

    def ttl(self, key: str) -> float | None:
        self._check()
        if key not in self.store:
            return None
        left = self.ttls.get(key)
        return math.inf if left is None else left

    def incr(
        self, key: str, delta: int = 1, *, initial: int | None = None, ttl: float | None = None
    ) -> int:
        self._check()
        if key not in self.store:
            assert initial is not None
            self.set(key, initial, ttl)
        self.store[key] += delta
        return int(self.store[key])

    def scan(self, prefix: str = "", *, limit: int | None = None) -> Iterator[str]:
        self._check()
        return itertools.islice((key for key in self.store if key.startswith(prefix)), limit)

    def ping(self) -> float:
        self._check()
        return 0.0005

    def clear(self) -> int:
        count = len(self.store)
        self.store.clear()
        return count

    def explain(self, key: str) -> Placement:
        self._check()
        tiers = {"hot": "n2/hot", "warm": "n2/warm"}
        return Placement("n2", ("n2", "n3", "n1"), tiers, 9, {"n2/cold": "DOWN: io_error"}, ("n3",))

    def close(self) -> None:
        pass


def session(cluster: FakeCluster | None = None, client: FakeClient | None = None) -> Invocation:
    """A session that reaches these instead of a network."""
    opened: list[Any] = [cluster or FakeCluster(), client or FakeClient({})]

    @contextmanager
    def admin(_: Invocation) -> Iterator[FakeAdmin]:
        yield FakeAdmin(opened[0])

    @contextmanager
    def make_client(_s: Invocation, _namespace: str, _timeout: float) -> Iterator[FakeClient]:
        yield opened[1]

    return replace(Invocation(), make_admin=admin, make_client=make_client)


UNREACHABLE = Unavailable("no member answers at 127.0.0.1:7701")
