"""The cluster in memory as operators' commands see it, staged by the test: what its nodes report,
who is silent, and what happens while a command waits."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import asdict, replace
from functools import cache
from typing import Any

import cbor2

from tests.harness.memory_cluster import Answer, MemoryCluster, joined
from tiercluster import Client
from tiercluster.cli.connections import read_view
from tiercluster.cli.invocation import Invocation
from tiercluster.cluster.protocol.last_copies import refuse_loss
from tiercluster.cluster.protocol.messages import (
    Decided,
    Report,
    Request,
    Status,
    StatusQuery,
    Stored,
)
from tiercluster.cluster.protocol.node_status import NodeStatus, decode_status
from tiercluster.errors import Refused, TierclusterError, Unavailable, UnknownRef
from tiercluster.node.monitoring.health.view import View
from tiercluster.tiermap import (
    Command,
    Drained,
    Event,
    MapState,
    Member,
    NodeStopped,
    OutcomeCode,
    TierMap,
    TierRef,
    outcome_of,
)

NODES = ("n1", "n2", "n3")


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


@cache
def _healthy_status() -> dict[str, Any]:
    """What a real node reports, with round figures. Asked once: three cores take long to start."""
    report = MemoryCluster([joined("n1")], lambda: 100.0)["n1"].ask(StatusQuery()).fields
    status = asdict(decode_status(report))
    figures = {"entries": 10, "bytes": 2048, "capacity_bytes": 2**20, "hits": 30, "misses": 10}
    tiers = [tier | figures for tier in status["tiers"]]
    return status | {"tiers": tiers, "counters": {}, "map_age_s": 0.5, "uptime_s": 60.0}


class StagedCluster(MemoryCluster):
    """Three voters. ``said``: what a node reports that differs from a healthy one. ``silent``:
    nodes that do not answer. ``later``: commands applied one per watch, as nodes would propose
    them. ``trouble``: the error that every admin call raises."""

    def __init__(self) -> None:
        self.said: dict[str, dict[str, Any]] = {}
        self.silent: set[str] = set()
        self.later: list[Command] = []
        self.on_watch: Callable[[], None] = lambda: None
        self.lagging: list[TierMap] = []  # reported first by the members
        self.trouble: TierclusterError | None = None
        self.trouble_of_proposals: TierclusterError | None = None
        self.faults: list[tuple[Any, ...]] = []
        self.allows_faults = True
        self.probe_answer: dict[str, Any] = {"ok": True, "took_ms": 2.0}
        self.broken: set[str] = set()  # tiers whose probes fail
        super().__init__([joined(node) for node in NODES])

    def unable_to_vote(self) -> Collection[str]:
        return self.silent | {node for node, said in self.said.items() if not said.get("voting", 1)}

    def status_dict(self, node: str) -> dict[str, Any]:
        member = self.member(node)
        told = deepcopy(_healthy_status()) | {
            "id": node,
            "incarnation": member.process,
            "raft": member.raft or f"{node}:7801",
            "version": self.map.version,
            "ring_version": self.map.ring_version,
            "digest": self.map.digest,
            "allows_faults": self.allows_faults,
        }
        said = self.said.get(node, {})
        return told | {"hears_quorum": said.get("quorum", True)} | said

    def status(self, node: str) -> NodeStatus:
        return status_from(self.status_dict(node))

    def view(self) -> View:
        return read_view(StagedAdmin(self))


def of_machines(count: int, shards: int) -> StagedCluster:
    """The machines n1, n2, ... on the hosts h1, h2, ... in three zones. The first three vote."""
    members = [
        Member(
            f"n{n}.{k}" if k else f"n{n}",
            f"h{n}:{7701 + k}",
            raft=f"h{n}:7801" if n <= len(NODES) and not k else "",
            incarnation=f"n{n}.{k}-a",
            host=f"h{n}",
            zone=f"z{(n - 1) % 3 + 1}",
        )
        for n in range(1, count + 1)
        for k in range(shards)
    ]
    cluster = StagedCluster()
    members.sort(key=lambda member: member.id)
    cluster.state = MapState(replace(cluster.map, members=tuple(members)))
    return cluster


def status_from(plain: dict[str, Any]) -> NodeStatus:
    return decode_status(Report(cbor2.dumps(plain)))


class StagedAdmin:
    """The calls of `tiercluster.client.admin.Admin`."""

    def __init__(self, cluster: StagedCluster) -> None:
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
        refuse_loss(command, self._cluster.map, self.status_of)
        self._cluster.commit(command)
        outcome = outcome_of(self._cluster.state, command.id)
        assert outcome is not None
        if outcome.code is OutcomeCode.REFUSED:
            raise Refused(outcome.reason)
        if outcome.code is OutcomeCode.UNKNOWN:
            raise UnknownRef(outcome.reason)
        return Decided(str(outcome.code), outcome.reason, outcome.version)

    def status_of(self, node: str) -> NodeStatus | None:
        found = next((m.id for m in self._cluster.map.members if node in (m.id, m.address)), None)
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

    def probe(self, node: str, tier: str) -> dict[str, Any]:
        if node not in {member.id for member in self._cluster.map.present}:
            raise UnknownRef(f"{node}/{tier}")
        if node in self._cluster.silent:
            raise Unavailable(f"no response from {node}")
        if f"{node}/{tier}" in self._cluster.broken:
            return {"ok": False, "failure": "io_error", "detail": "EIO", "took_ms": 1.0}
        return dict(self._cluster.probe_answer)

    def watch(self, version: int, timeout: float) -> TierMap:
        self._check()
        self._cluster.on_watch()
        if self._cluster.later:
            self._cluster.commit(self._cluster.later.pop(0))
        return self._cluster.map

    def close(self) -> None:
        pass


def session(cluster: StagedCluster | None = None, client: Client | None = None) -> Invocation:
    """A session that reaches these, whatever addresses and namespace a command names."""
    admin = StagedAdmin(cluster or StagedCluster())
    return Invocation(
        make_admin=lambda _: nullcontext(admin), make_client=lambda *_: nullcontext(client)
    )


def raising(error: Exception) -> Callable[..., Any]:
    """A stand-in for a method of a client."""

    def method(*args: object, **kwargs: object) -> None:
        raise error

    return method


def store_nothing(request: Request) -> Answer:
    """The script of a node whose tiers take no value."""
    return Status.OK, Stored((0,) * len(request.fields.keys)), b""


UNREACHABLE = Unavailable("no member answers at 127.0.0.1:7701")
