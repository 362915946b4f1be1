"""The setting of a scenario: a network, a cluster, its clients, and their instruments."""

from __future__ import annotations

import random
import sys
import urllib.request
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path

from tiercluster import Client

from .clients import LIGHT, Clients, Load
from .cluster import LabCluster
from .network import Bridge, Network

METRICS_S = 5.0
ON_BOTH_SIDES = "c0"  # the client on the operator's host
MUST_BE_ZERO = (
    "digest_mismatches",
    "raft_digest_mismatches",
    "raft_failed_frames",
    "copies_stale",
)


@dataclass(slots=True)
class Stage:
    """Everything that a fault can act on.

    When the network is split, client c1 stays on the side of node n1, and so on.

    Attributes:
        victim: The node that the seed chose for faults of one node.
    """

    cluster: LabCluster
    network: Network
    rng: random.Random
    directory: Path
    victim: str = ""
    _instruments: dict[str, object] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.victim = self.rng.choice(self.cluster.ids)

    def put(self, name: str, instrument: object) -> None:
        """Keep the result of a preparation for the fault that uses it."""
        self._instruments[name] = instrument

    def get[T](self, name: str, kind: type[T]) -> T:
        instrument = self._instruments[name]
        assert isinstance(instrument, kind)
        return instrument

    @property
    def clients(self) -> list[str]:
        return [client_of(node) for node in self.cluster.ids]

    def others(self, *nodes: str) -> list[str]:
        return [node for node in self.cluster.ids if node not in nodes]

    def client(self) -> Client:
        """Return a client on the operator's host, which is never cut off."""
        keys = self.cluster.client_keys
        return Client(self.cluster.addresses, credentials=keys, on_error="miss")

    def start_clients(self, load: Load, seed: int) -> Clients:
        """Start a client on each client host, and wait until all of them work."""
        uncut = [ON_BOTH_SIDES] if load.has_client_on_both_sides else []

        def program(client: str) -> list[str]:
            entry = [] if client in uncut else self.network.entry(client)
            return [*entry, sys.executable]

        return Clients(
            [*self.clients, *uncut],
            load,
            seed,
            nodes=self.cluster.addresses,
            keys=self.cluster.client_keys,
            directory=self.directory,
            program=program,
        )


Fault = Callable[[Stage], AbstractContextManager[frozenset[str]]]  # yields the clients cut off


def nothing(_: Stage) -> None:
    """Prepare nothing."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """A fault, and the cluster and load under which it is injected.

    Attributes:
        fault: Entered while the clients work.
        prepare: Called before the nodes start.
        hold_s: How long the fault lasts.
        back_s: How soon after the fault the cluster must have recovered.
        may_lose: The fault can destroy all copies of a key, so a miss needs no other reason.
    """

    name: str
    fault: Fault
    prepare: Callable[[Stage], None] = nothing
    nodes: int = 3
    network: type[Network] = Bridge
    load: Load = LIGHT
    flags: tuple[str, ...] = ()
    hold_s: float = 5.0
    back_s: float = 30.0
    may_lose: bool = False
    env: tuple[tuple[str, str], ...] = field(default=())


def client_of(node: str) -> str:
    return f"c{node[1:]}"


def complaints(cluster: LabCluster) -> list[str]:
    """Return the violations that the nodes themselves count and log."""
    found = []
    for node in cluster.ids:
        found += [f"{node} counts {line}" for line in _alarms(cluster, node)]
        found += [f"{node} logged a traceback"] * ("Traceback" in cluster.log(node))
    return found


def _alarms(cluster: LabCluster, node: str) -> list[str]:
    url = f"http://{cluster.host(node)}:{cluster.ports[node].http}/metrics"
    with urllib.request.urlopen(url, timeout=METRICS_S) as answer:
        lines = answer.read().decode().splitlines()
    alarming = [f'kind="{kind}"' for kind in MUST_BE_ZERO]
    counted = [line for line in lines if any(kind in line for kind in alarming)]
    return [line for line in counted if float(line.split()[-1]) != 0]
