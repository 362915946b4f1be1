"""Locks count against their application, and end with its credential, on any owner."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.access.test_shares import (
    GUEST,
    NEW_KEY,
    REVOCATIONS,
    ROTATION,
    TEAM,
    YEAR_S,
    Node,
    revocations,
)
from tiercluster.cluster.protocol.messages import LOCK_GRACE_S, Mode, Status, Store
from tiercluster.cluster.protocol.routing import SLOTS, slot_of
from tiercluster.node.access.admitted import Admitted
from tiercluster.node.access.check import Credential
from tiercluster.node.common.messages import UseCredentials
from tiercluster.node.peers import locks
from tiercluster.node.peers.locks import REFUSED, Held

from .locks_world import KEYS, Cluster, owned

HOLDER = 7


def take(cluster: Cluster, who: Credential, key: bytes) -> int | None:
    holder = HOLDER if who.name == GUEST.name else HOLDER + 1
    return cluster.table(key).add(key, slot_of(key), holder, YEAR_S, cluster.now, who.application)


def tell_all(cluster: Cluster, admitted: Admitted) -> None:
    for node in cluster.nodes.values():
        node.table.keep_only(admitted)
    cluster.later(locks.SWEEP_S)


@pytest.mark.parametrize("limit", ["MAX_LOCKS", "MAX_REPORTED"])
def test_an_application_leaves_some_of_a_node_and_of_a_slot_to_others(
    monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(locks, limit, 18)
    cluster, keys = Cluster("n1"), [key + b"{slot}" for key in KEYS]
    assert sum(bool(take(cluster, GUEST, key)) for key in keys[1:]) == 16
    assert take(cluster, TEAM, keys[0])


def test_so_it_does_when_one_node_has_inherited_the_locks_of_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(locks, "MAX_LOCKS", 18)
    cluster = Cluster("n1", "n2")
    taken = [key for key in KEYS[2:] if take(cluster, GUEST, key)]
    cluster.stop("n2")
    assert all(map(cluster.peek, taken))
    assert cluster.nodes["n1"].table.count == 32
    assert not take(cluster, GUEST, KEYS[0])
    assert take(cluster, TEAM, KEYS[1])


def test_a_share_is_free_again_after_a_release_an_expiry_or_a_move() -> None:
    cluster = Cluster("n1")
    table = cluster.nodes["n1"].table
    assert cluster.release(KEYS[0], cluster.extend(KEYS[0], take(cluster, GUEST, KEYS[0])))
    assert table.count == 0
    assert all(take(cluster, GUEST, key) for key in KEYS)
    cluster.join("n2")
    assert table.count == len(owned(cluster, "n1")) < len(KEYS)
    for _ in range(SLOTS // locks.SWEEP_SLOTS):
        cluster.later(YEAR_S)
    assert table.count == 0


@revocations
def test_a_revoked_lock_is_free_once_its_holder_cannot_rely_on_it_any_more(
    admitted: Admitted,
) -> None:
    cluster = Cluster("n1")
    fence, of_team = take(cluster, GUEST, KEYS[0]), take(cluster, TEAM, KEYS[1])
    tell_all(cluster, admitted)
    cluster.later(LOCK_GRACE_S - 0.1)
    assert take(cluster, TEAM, KEYS[0]) == REFUSED
    cluster.later(0.2)
    assert (take(cluster, TEAM, KEYS[0]) or 0) > (fence or 0) > 0
    assert cluster.peek(KEYS[1]) == of_team


def test_a_holder_whose_credential_comes_back_learns_that_its_lock_is_lost() -> None:
    cluster, key = Cluster("n1"), KEYS[0]
    fence = take(cluster, GUEST, key) or 0
    tell_all(cluster, REVOCATIONS["deleted"])
    tell_all(cluster, ROTATION)
    own = Held(fence, HOLDER, cluster.now + YEAR_S, GUEST.application)
    assert cluster.table(key).renew(key, slot_of(key), own, True, cluster.now) == REFUSED
    assert take(cluster, GUEST, key) == REFUSED


def test_a_rotation_ends_no_lock_and_a_new_credential_of_the_same_name_keeps_its_own() -> None:
    cluster = Cluster("n1")
    before = take(cluster, GUEST, KEYS[0])
    tell_all(cluster, ROTATION)
    cluster.later(2 * LOCK_GRACE_S)
    assert cluster.peek(KEYS[0]) == before
    cluster.nodes["n1"].table.keep_only(REVOCATIONS["made anew"])
    after = take(cluster, NEW_KEY, KEYS[1])
    for _ in range(2):
        cluster.later(2 * LOCK_GRACE_S)
    assert [cluster.peek(key) for key in KEYS[:2]] == [0, after]


def test_locks_that_arrive_after_the_revocation_end_too() -> None:
    cluster = Cluster("n1", "n2")
    of_guest, of_team = owned(cluster, "n2")[:2]
    assert take(cluster, GUEST, of_guest)
    assert take(cluster, TEAM, of_team)
    cluster.nodes["n1"].table.keep_only(REVOCATIONS["deleted"])
    cluster.later(1.0)
    cluster.stop("n2")
    assert cluster.peek(of_guest)
    cluster.later(LOCK_GRACE_S + 0.1)
    assert [bool(cluster.peek(key)) for key in (of_guest, of_team)] == [False, True]


def test_a_report_without_applications_is_taken() -> None:
    cluster = Cluster("n1")
    fence = take(cluster, GUEST, KEYS[0])
    cluster.stop("n1")
    report, at = cluster.disks["n1"]
    cluster.disks["n1"] = replace(report, applications=()), at
    cluster.crash("n1")
    cluster.join("n1")
    assert cluster.peek(KEYS[0]) == fence


def test_a_shard_knows_whose_a_lock_is_and_that_it_is_revoked() -> None:
    node, add = Node(), Store(Mode.ADD, (KEYS[0],), (0,), b"\0", (YEAR_S,))

    def is_granted(who: Credential) -> bool:
        reply = node.send(who, add)
        return reply.status is Status.OK and reply.fields.versions != (REFUSED,)  # type: ignore[attr-defined]

    def serve(seconds: float) -> None:
        for _ in range(round(seconds * 10)):
            node.pass_by(0.1)

    serve(LOCK_GRACE_S + 1)
    assert is_granted(GUEST)
    node.step(UseCredentials(REVOCATIONS["deleted"]))
    assert not is_granted(TEAM)
    serve(LOCK_GRACE_S + 1)
    assert is_granted(TEAM)
