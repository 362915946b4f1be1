"""Persistent values with which tests fill the small disks of a cluster."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from tests.unit.node.engines_world import Cluster
from tests.unit.node.shard_world import key, noise, put
from tiercluster.values.encodings import PERSISTENT, cost_flags

SIZE = 60_000  # a disk of 1 MiB has room for 16
HOUR, SECOND = PERSISTENT | cost_flags(3600), PERSISTENT | cost_flags(1)


def write(cluster: Cluster, names: Iterable[bytes], flags: int = PERSISTENT) -> list[bytes]:
    written = []
    for number, name in enumerate(names):
        value = noise(number, SIZE)
        fields = replace(put(name, value), flags=bytes((flags,)))
        cluster.send(cluster.holders(name)[0], fields, value)
        cluster.tick(0.3)
        written.append(name)
    return written


def named(prefix: str, count: int) -> list[bytes]:
    return [key(f"{prefix}{number}") for number in range(count)]


def total(cluster: Cluster, counter: str) -> int:
    return sum(cluster[member.id].counter(counter) for member in cluster.map.up)
