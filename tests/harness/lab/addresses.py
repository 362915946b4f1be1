"""Hosts with names, whose addresses change at each start, as containers' do."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from .network import address_of
from .process_faults import NOBODY, ROLL_S
from .sandbox import ip, run
from .stage import Stage

LATE_S = 3.0  # as name servers and their caches are
LISTEN = ("--listen=0.0.0.0:7701", "--raft=0.0.0.0:7801", "--http=0.0.0.0:7901")


class Names:
    """A hosts file that every process in the sandbox reads.

    A node's "number" is the last byte of its current address.
    """

    def __init__(self, stage: Stage) -> None:
        self._file = stage.directory / "hosts"
        self._numbers: dict[str, int] = {}
        self._hosts = stage.network.hosts
        self._file.touch()
        run("mount", "--bind", str(self._file), "/etc/hosts")

    def give(self, numbers: Mapping[str, int]) -> None:
        """Give these nodes new addresses; their names lead there after `tell`."""
        for node in numbers:
            ip(f"-n {node} addr flush dev eth0")
        for node, number in numbers.items():
            ip(f"-n {node} addr add 10.77.0.{number}/24 dev eth0")
        self._numbers |= numbers
        # As after the gratuitous ARP of a container's start. Otherwise the kernels would send to an
        # address's previous host for up to 53 s, which is longer than the cluster has to recover.
        ip("neigh flush all")
        for host in self._hosts:
            ip(f"-n {host} neigh flush all")

    def tell(self) -> None:
        lines = [f"10.77.0.{number} {name_of(node)}" for node, number in self._numbers.items()]
        self._file.write_text("\n".join(["127.0.0.1 localhost", *lines, ""]))

    def number(self, node: str) -> int:
        return self._numbers[node]


def name_of(node: str) -> str:
    return f"{node}.lab"


def by_name(stage: Stage) -> None:
    """Make the nodes listen on all their addresses and advertise a name."""
    names = Names(stage)
    cluster = stage.cluster
    names.give({node: int(address_of(node).rpartition(".")[2]) for node in cluster.ids})
    names.tell()
    stage.put("names", names)
    cluster.names = {node: name_of(node) for node in cluster.ids}
    for node in cluster.ids:
        cluster.extra[node] = {"TIERCLUSTER_ADVERTISE": f"{name_of(node)}:7701"}


@contextmanager
def moved_in_turn(stage: Stage) -> Iterator[frozenset[str]]:
    """Restart each node in turn at the previous node's old address."""
    cluster = stage.cluster
    names = stage.get("names", Names)
    free = 40
    for node in cluster.ids:
        cluster.kill(node)
        had = names.number(node)
        names.give({node: free})
        names.tell()
        free = had
        cluster.restart(node)
        cluster.wait_until_fully_synced(ROLL_S)
    yield NOBODY


@contextmanager
def moved_at_once(stage: Stage) -> Iterator[frozenset[str]]:
    """Kill all nodes, and restart each at another node's address.

    For a while the names still resolve to the old addresses, and so to the wrong nodes.
    """
    cluster = stage.cluster
    names = stage.get("names", Names)
    had = [names.number(node) for node in cluster.ids]
    cluster.kill(*cluster.ids)
    names.give(dict(zip(cluster.ids, [*had[1:], had[0]], strict=True)))
    cluster.launch(*cluster.ids)
    time.sleep(LATE_S)
    names.tell()
    cluster.wait_ready(*cluster.ids)
    yield NOBODY
