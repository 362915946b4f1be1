"""Each change of a persistent key, wherever its entry lies, against each state of the disk."""

from __future__ import annotations

import pytest

from tests.unit.node.shard_world import key
from tiercluster.cluster.protocol.messages import (
    Delete,
    DeletePrefix,
    Get,
    Incr,
    Mode,
    Status,
    Touch,
)
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.cold_messages import ColdCommit, ColdLoad
from tiercluster.node.common.failures import FailureKind
from tiercluster.node.failover.disk_activity import LAST_COPY_FACTOR, MAX_SILENCE_S, DiskActivity
from tiercluster.node.store.ledger.ledger_table import address_of_row
from tiercluster.operations.selectors import Selection
from tiercluster.tiermap import DiskReadOnly, Tier

from .world import Node, store

K = key("k")
# The request, and what a crash a second later leaves of the key. It has held 5.
CHANGES = {
    "set": (store("k", b"6"), b"6"),
    "set-not-persistent": (store("k", b"6", flags=0), None),
    "replace": (store("k", b"6", mode=int(Mode.REPLACE)), b"6"),
    "incr": ((Incr(K, 1, None, None),), b"6"),
    "delete": ((Delete((K,)),), None),
    "touch": ((Touch((K,), 0.9),), None),
    "prefix": ((DeletePrefix(K, 0),), None),
    "namespace": ((DeletePrefix(K[:1], 0),), None),
}
BLIND = "set", "set-not-persistent", "prefix", "namespace"  # these need not read the entry
FAILURES = {
    "full": FailureKind.NO_SPACE,
    "read-only": FailureKind.READ_ONLY,
    "failing": FailureKind.IO_ERROR,
}

each_change = pytest.mark.parametrize("change", CHANGES)


@pytest.fixture(params=["in-hot", "on-disk"])
def node(request: pytest.FixtureRequest) -> Node:
    node = Node()
    node.set("k", b"5")
    node.wait(0.5)
    if request.param == "on-disk":
        node.start()
    return node


def after_crash(node: Node) -> bytes | None:
    node.disk.failing, node.now = None, node.now + 1
    node.start()
    node.recover(Tier.COLD)
    node.wait(0.2)
    return node.get("k")


@pytest.mark.slow_after_first
@each_change
def test_a_change_and_its_readers_wait_until_it_is_durable(node: Node, change: str) -> None:
    request, left = CHANGES[change]
    node.hangs = (ColdCommit,)
    waiting = node.send(*request), node.send(Get((K,), False))
    assert [*map(node.status, waiting)] == [None, None]
    assert node.status(node.send(Delete((b"\1xother",)))) is Status.OK
    node.resume()
    assert [*map(node.status, waiting)] == [Status.OK, Status.OK]
    assert after_crash(node) == left


def stop_commits(node: Node, fault: str) -> None:
    if fault == "hung":
        node.hangs = (ColdCommit,)
    node.disk.failing = FAILURES.get(fault)


@each_change
@pytest.mark.parametrize("fault", ["out", "hung", "full", "read-only"])
@pytest.mark.slow_after_first
def test_a_change_that_is_answered_without_the_disk_voids_the_ledger(
    node: Node, change: str, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DiskActivity, "has_last_copies", fault == "out")
    node.has_quorum = False
    stop_commits(node, fault)
    if fault == "out":
        node.fail(Tier.COLD)
    rid = node.send(*CHANGES[change][0])
    node.wait(3.0)
    assert node.status(rid) is None
    node.has_quorum = True
    node.wait(0.2)
    assert (node.status(rid), node.count("persistence_at_risk")) == (Status.OK, 1)
    assert after_crash(node) is None


@each_change
@pytest.mark.parametrize("fault", ["hung", *FAILURES])
@pytest.mark.slow_after_first
def test_a_change_fails_rather_than_void_last_copies_that_the_map_shows_in_service(
    node: Node, change: str, fault: str, request: pytest.FixtureRequest
) -> None:
    # A change that cannot read the old value is refused before anything is applied.
    is_unreadable = fault == "failing" and request.node.callspec.params["node"] == "on-disk"
    needs_old_value = change in ("replace", "incr", "touch")
    expected = Status.RETRY if is_unreadable and needs_old_value else Status.UNKNOWN_OUTCOME

    stop_commits(node, fault)
    rid = node.send(*CHANGES[change][0])
    node.wait(12.0)
    assert (node.status(rid), node.count("persistence_at_risk")) == (expected, 0)
    assert after_crash(node) == b"5"


def test_last_copies_stay_valid_until_the_map_shows_that_their_disk_has_failed(node: Node) -> None:
    node.hangs = (ColdCommit,)
    node.send(*CHANGES["set"][0])
    node.wait(LAST_COPY_FACTOR * MAX_SILENCE_S + 1.0)
    assert not node.core.engine.store.is_disk_readable

    rid = node.send(*CHANGES["set"][0])
    node.wait(1.0)
    assert (node.status(rid), node.count("persistence_at_risk")) == (None, 0)

    node.fail(Tier.COLD)
    node.wait(0.2)
    assert (node.status(rid), node.count("persistence_at_risk")) == (Status.OK, 1)


def test_last_copies_on_a_disk_that_the_map_shows_as_read_only_give_way_to_a_change(
    node: Node,
) -> None:
    stop_commits(node, "read-only")
    rid = node.send(*CHANGES["set"][0])
    node.commit(DiskReadOnly, node="n1", incarnation=node.core.view.incarnation, is_read_only=True)
    node.wait(0.5)
    assert (node.status(rid), node.count("persistence_at_risk")) == (Status.OK, 1)


@pytest.mark.slow_after_first
@each_change
def test_a_disk_that_returns_gets_the_changes_that_it_missed(change: str) -> None:
    node, (request, left) = Node(), CHANGES[change]
    node.set("k", b"5")
    node.set("other", b"kept")
    node.wait(0.5)
    node.fail(Tier.COLD)
    node.call(*request)
    node.recover(Tier.COLD)
    node.wait(0.5)
    assert after_crash(node) == left
    assert node.get("other") == (None if change == "namespace" else b"kept")


@pytest.mark.slow_after_first
@each_change
def test_a_change_does_not_overtake_the_reading_of_the_index(change: str) -> None:
    node, (request, left) = Node(), CHANGES[change]
    node.set("k", b"5")
    node.wait(0.5)
    node.start(hangs=(ColdLoad,))
    rid = node.send(*request)
    assert node.status(rid) is (None if change in BLIND else Status.RETRY)
    node.resume()
    node.wait(0.3)
    assert after_crash(node) == (left if change in BLIND else b"5")


@pytest.mark.slow_after_first
@pytest.mark.parametrize("unread", ["row", "index", "abandoned"])
def test_an_entry_that_a_delete_by_pattern_could_not_read_never_returns(unread: str) -> None:
    node = Node()
    node.set("k", b"5")
    node.wait(0.5)
    node.start(hangs=(ColdLoad,) * (unread == "index"))
    node.fail(Tier.COLD)
    if unread == "abandoned":
        node.core.engine.store.ledger_index.abandon()
    node.call(DeletePrefix(Selection(K[:-1], "?").encode(), 0))
    assert after_crash(node) is None


def test_a_touch_waits_for_the_removal_of_a_row_that_was_given_up() -> None:
    node = Node()
    node.set("k", b"5")
    node.wait(0.5)
    node.fail(Tier.COLD)
    entries, slot = node.core.engine.store, slot_of(K)
    entries.discard(
        slot, address_of_row(entries.ledger_index.find(K, slot)[0])
    )  # hot still has a copy
    node.call(*CHANGES["touch"][0])
    assert after_crash(node) is None


def test_an_outage_in_which_nothing_changes_costs_nothing(node: Node) -> None:
    node.fail(Tier.COLD)
    node.set("new", b"1")
    node.wait(0.5)
    assert after_crash(node) == b"5"


def test_an_entry_outlasts_the_loss_of_hot(node: Node) -> None:
    node.fail(Tier.HOT)
    assert node.get("k") == b"5"
    node.recover(Tier.HOT, keep=False)
    assert node.get("k") == b"5"


def test_changes_share_a_commit() -> None:
    node = Node()
    for name in range(10):
        node.set(name, b"5")
    node.wait(0.5)
    before, node.hangs = node.count("persistent_database_commits"), (ColdCommit,)
    waiting = [node.send(Delete((key(name),))) for name in range(10)]
    node.resume()
    assert {*map(node.status, waiting)} == {Status.OK}
    assert node.count("persistent_database_commits") == before + 2


def test_an_outage_with_a_change_takes_the_ledger_through_its_states(node: Node) -> None:
    writer = node.core.engine.ledger_writer
    states = [writer.state]
    node.fail(Tier.COLD)
    states.append(writer.state)
    node.set("k", b"6")
    states.append(writer.state)
    node.hangs = (ColdCommit,)
    node.recover(Tier.COLD)
    states.append(writer.state)
    node.resume()
    states.append(writer.state)
    assert [state.name for state in states] == ["VALID", "FAILING", "INVALID", "BEHIND", "VALID"]
