"""Lock requests, and the messages about locks between members."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.locks.locks_world import KEYS, Cluster, T, owned
from tests.unit.node.shard_world import World
from tiercluster.cluster.keys import Space
from tiercluster.cluster.routing.ring import SLOTS, slot_of
from tiercluster.cluster.wire import CLEAR_EVER, Delete, Flags, Locks, Peek, Peeked, Status, Store
from tiercluster.node.locks import handover
from tiercluster.node.locks.handover import Told
from tiercluster.node.locks.lock_table import is_lock
from tiercluster.node.locks.requests import _told


def test_an_owner_that_has_not_lost_the_slot_yet_says_nothing() -> None:
    cluster = Cluster("n1", "n2")
    key = owned(cluster, "n1")[0]
    table = cluster.nodes["n1"].table
    assert table.answer(slot_of(key), cluster.version, cluster.now) is None
    lost = owned(cluster, "n2")[0]
    assert table.answer(slot_of(lost), cluster.version, cluster.now) is not None
    assert table.answer(slot_of(lost), cluster.version - 1, cluster.now) is None
    assert table.answer(1 << 40, cluster.version, cluster.now) is None


def test_a_farewell_of_another_process_says_nothing() -> None:
    cluster = Cluster("n1", "n2", "n3")
    theirs = owned(cluster, "n2")
    for node in cluster.nodes.values():
        node.table.hear_farewell("n2", "another#1", Told((float("inf"),) * SLOTS, ()), cluster.now)
    cluster.crash("n2")
    assert not cluster.granted(theirs)


def test_a_farewell_says_nothing_of_what_went_to_another_before() -> None:
    """n2 lost the key to a node that granted it, crashed and restarted at once."""
    cluster = Cluster("n2")
    cluster.join("n1")
    key = owned(cluster, "n1")[0]
    cluster.later(T)
    assert cluster.granted([key]) == {key}
    cluster.join("n1", "again")
    cluster.stop("n2")
    assert not cluster.granted([key])
    cluster.later(T)
    assert cluster.granted([key]) == {key}


def test_farewells_are_kept_of_processes_that_the_map_knows_only() -> None:
    cluster = Cluster("n1", "n2", "n3")
    table = cluster.nodes["n1"].table
    for number in range(100):
        table.hear_farewell(
            "n2", f"another#{number}", Told((float("inf"),) * SLOTS, ()), cluster.now
        )
    assert {owner.process for owner in table._farewells} <= {"n2-1"}
    for number in range(5):
        cluster.stop("n2")
        cluster.join("n2", f"n2-again-{number}")
    assert len(table._farewells) <= 3


def test_a_node_that_holds_more_than_fits_a_message_tells_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster("n1", "n2")
    theirs = owned(cluster, "n2")
    cluster.granted(theirs)
    monkeypatch.setattr(handover, "MAX_TOLD", len(theirs) - 1)
    assert cluster.nodes["n2"].table.farewell(cluster.now) is None


def test_names_of_leases_are_told_from_keys() -> None:
    assert all(map(is_lock, KEYS))
    assert is_lock(Space(b"users").locks().prefix + b"m123")
    assert not is_lock(Space(b"").wire("\0lock:a"))
    assert not is_lock(Space(b"users").wire("x"))


def test_what_is_said_of_leases_is_checked() -> None:
    good = Locks("n", "i", True, (CLEAR_EVER,), (KEYS[0], b"\0data"), (7, 8), (1000, 1000))
    assert _told(good) == Told((float("inf"),), ((KEYS[0], 7, 1.0),))
    assert _told(replace(good, versions=(7,))) is None
    assert _told(replace(good, known=False)) is None


def test_one_lease_a_request_with_a_time_to_live() -> None:
    world = World()
    bad = (
        Store(1, tuple(KEYS[:2]), (0, 0), b"\0\0", (1.0,)),
        Store(1, (KEYS[0],), (0,), b"\0", (None,)),
        Store(0, (KEYS[0],), (0,), b"\0", (1.0,)),
    )
    for asked in bad:
        assert world.answers[world.send(asked)][0] is Status.BAD_REQUEST
    assert world.ask(Delete((KEYS[0],), 5)) == Flags((False,))
    assert world.ask(Peek((KEYS[0],))) == Peeked((0,), (0.0,), b"\0")


def test_a_request_about_locks_and_keys_at_once_is_refused() -> None:
    world = World()
    for asked in (Delete((KEYS[0], b"\0data")), Peek((KEYS[0], b"\0data"))):
        assert world.answers[world.send(asked)][0] is Status.BAD_REQUEST


def test_a_time_that_a_member_tells_can_be_told_to_the_next() -> None:
    told = _told(Locks("n", "i", True, (0,), (KEYS[0],), (7,), (2**63 - 1,)))
    assert told is not None
    assert int(told.locks[0][2] * 1000) + 1 < 2**63
