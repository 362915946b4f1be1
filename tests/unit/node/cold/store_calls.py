"""Writes and reads of a cold store that are expected to succeed, and the kind of a failure."""

from __future__ import annotations

from tiercluster.node.cold.cold_store import ColdStore
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.store.tiers.injected_faults import Faults

MiB = 2**20
ROOM = 10 * MiB
MARKER = ("n1#1", 4)


def put(store: ColdStore, *numbers: int) -> None:
    assert store.write([(n, b"%d" % n * 100) for n in numbers], ROOM) is None


def get(store: ColdStore, number: int) -> bytes | None:
    found = store.read([number])
    assert not isinstance(found, Failure), found
    return found[0][0]


def kind_of(result: object) -> FailureKind:
    assert isinstance(result, Failure), result
    return result.kind


def no_faults() -> Faults:
    return Faults(lambda _: None)
