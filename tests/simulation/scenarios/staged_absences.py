"""The steps of a staged history in which disks leave and return, and its verdict."""

from __future__ import annotations

from tests.simulation.worlds.absences import BACK_S, bring_back, take_away
from tests.simulation.worlds.workload import Operators
from tiercluster.errors import TierclusterError
from tiercluster.node.store import losses
from tiercluster.procedures.scans import delete_prefix
from tiercluster.tiermap import LOST

from .staged_cluster import SMALL, Cluster

EACH = 12  # keys for each kind of change, so that any two holders share some
DRAIN_TRIES = 6  # an operator asks any node, perhaps the absent one
VOTED_OUT_S = 3.0
RESUMED_S = 7.0  # until a cluster has started without a member or its disk
MEMORY_BYTES = 8000  # so that most values are only on disks


def names(prefix: str) -> list[str]:
    return [f"{prefix}{number}" for number in range(EACH)]


def stock(cluster: Cluster) -> None:
    """Store the values that `change` changes, and others that nobody does."""
    for prefix in ("deleted", "rewritten", "volatile", "touched", "cleared"):
        cluster.store(prefix, EACH, SMALL)
    for key in names("invalidated") + names("with a tag"):
        cluster.values[key] = key.encode()
        assert cluster.call(cluster.api.set(key, key.encode(), None, [key], persist=True)) is True
    cluster.fill()


def change(cluster: Cluster) -> None:
    api = cluster.api
    cluster.store("rewritten", EACH, SMALL)
    cluster.store("volatile", EACH, SMALL, persist=False)
    for tag in names("invalidated") + names("with a tag"):  # their tokens may be away
        cluster.values[f"{tag} later"] = b"later" if tag.startswith("with a tag") else None
        assert cluster.call(api.set(f"{tag} later", b"later", None, [tag], persist=True)) is True
    for key in names("deleted"):
        cluster.delete(key)
    for key in names("touched"):
        if cluster.call(api.touch(key, None)) is False:
            cluster.values[key] = None
    for removal in (delete_prefix(api, "cleared"), *map(api.tags.invalidate, names("invalidated"))):
        assert not isinstance(cluster.call(removal), TierclusterError)
    cluster.values.update(dict.fromkeys(names("cleared") + names("invalidated")))


def leave(cluster: Cluster, numbers: str, way: str) -> None:
    for node in cluster.named(numbers):
        take_away(cluster, node, way)
    cluster.wait(VOTED_OUT_S)


def come_back(cluster: Cluster, numbers: str) -> None:
    for node in cluster.named(numbers):
        bring_back(cluster, node)
        cluster.wait(2 * BACK_S)


def judge(cluster: Cluster, may_miss: tuple[str, ...] = ()) -> None:
    """Assert that no value is stale, and none is lost outside the prefixes in ``may_miss``."""
    found = {key: cluster.call(cluster.api.get(key, None)) for key in cluster.values}
    wrong = [key for key, value in cluster.values.items() if found[key] != value]
    stale = {key: found[key] for key in wrong if found[key] is not None}
    assert not stale, stale
    lost = [key for key in wrong if not key.startswith(may_miss)]
    assert not lost, f"{len(lost)} are lost"
    if not may_miss:
        assert not reported(cluster)


def reported(cluster: Cluster) -> set[object]:
    """Return the causes of the losses in the events, once the nodes have had time to judge."""
    cluster.wait(2 * losses.PAUSE_S)
    events = cluster.consensus.state.events
    return {dict(event.evidence)["cause"] for event in events if event.to_state == LOST}


def operators_of(cluster: Cluster) -> Operators:
    return Operators(cluster.loop, cluster.plan, cluster.clients)
