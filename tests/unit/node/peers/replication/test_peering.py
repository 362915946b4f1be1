"""What one node suspends, logs and restores. The test plays the maps and the other holders."""

from __future__ import annotations

from dataclasses import replace
from itertools import count

import pytest

from tests.unit.node.engine_maps import apply_to_slots, apply_to_tiers
from tests.unit.node.maps import down, map_of
from tests.unit.node.shard_world import drain, key, settings
from tiercluster.cluster.protocol.messages import Confirmed, Replicate
from tiercluster.cluster.protocol.routing import holders, slot_of
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.effects import ToPeer
from tiercluster.node.peers.replication.peering import LOG_RETENTION_S
from tiercluster.node.shard.engine import ShardEngine
from tiercluster.node.store.ledger.suspended import Baseline
from tiercluster.node.store.tiers.entry import NEVER, UNCHECKED
from tiercluster.tiermap import MapState, Member
from tiercluster.values.encodings import PERSISTENT

N1, N2, N3 = (Member(f"n{i}", "a:1", incarnation=f"n{i}#1") for i in (1, 2, 3))
NOW = 100.0


class Node:
    """The engine of n1, with a row for ``key``, which these nodes hold in the first map."""

    def __init__(self, *held_by: str) -> None:
        self.engine = ShardEngine(settings(), "n1")
        self.store = self.engine.store
        self.use(1, N1, N2, N3)
        table = holders(self.engine.view.map)
        self.key = next(name for name in map(key, count()) if table[slot_of(name)] == held_by)
        self.slot = slot_of(self.key)
        self.hashed = self.store.hashes.fingerprint_of(self.key)
        self.store.ledger_index.is_open = True
        self.store.ledger_index.persist(
            Record(self.key, 1, PERSISTENT, b"v"), self.slot, NEVER, False
        )

    def use(self, version: int, *members: Member, previous: int = 0) -> None:
        """``previous``: the last earlier map that has changed holders; by default, the last."""
        tier_map = replace(
            map_of(version, *members),
            holders_version=version,
            previous_holders_version=previous or version - 1,
        )
        apply_to_tiers(self.engine, MapState(tier_map), NOW)
        apply_to_slots(self.engine, members[0].incarnation, True, NOW)

    def write(self) -> None:
        self.engine.sender.put(self.slot, self.key, 1, PERSISTENT, NEVER, b"v")

    def confirm_all(self) -> None:
        self.engine.sender.flush(NOW)
        for effect in drain(self.engine, NOW):
            if isinstance(effect, ToPeer) and isinstance(sent := effect.fields, Replicate):
                reply = Confirmed(sent.to, sent.epoch, sent.seq, "")
                self.engine.sender.confirmed(effect.node, reply, NOW)

    @property
    def may_restore(self) -> bool:
        suspension = self.store.ledger_index.suspended_slots.get(self.slot)
        return suspension is not None and not suspension.changed.has(self.key, self.hashed)

    def logs_key_for(self, node: str) -> bool:
        missed = self.store.change_log.slots[self.slot].missed_by(node, Baseline(1))
        assert missed is not None
        return missed.has(self.key, self.hashed)


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_an_owner_that_leaves_gives_up_only_unsettled_rows(is_confirmed: bool) -> None:
    node = Node("n1", "n2")
    node.write()
    if is_confirmed:
        node.confirm_all()
    node.use(2, down(N1, 2), N2, N3)
    assert node.may_restore == is_confirmed


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_an_owner_logs_what_a_departed_replica_may_lack(is_confirmed: bool) -> None:
    node = Node("n1", "n2")
    node.write()
    if is_confirmed:
        node.confirm_all()
    node.use(2, N1, down(N2, 2), N3)
    assert node.logs_key_for("n2") != is_confirmed


@pytest.mark.parametrize("has_log", [False, True])
def test_such_a_change_stays_unsettled_until_the_new_replica_has_the_log(has_log: bool) -> None:
    node = Node("n1", "n2")
    node.write()
    node.use(2, N1, down(N2, 2), N3)
    if has_log:
        node.confirm_all()
    node.use(3, down(N1, 3), down(N2, 2), N3)
    assert node.may_restore == has_log


def test_a_replica_that_may_never_have_left_suspends_nothing() -> None:
    node = Node("n2", "n1")
    node.use(5, N1, N2, N3)
    assert (node.store.ledger_index.find(node.key, node.slot) or (0, UNCHECKED))[1] == UNCHECKED
    assert not node.may_restore


def test_a_replica_that_has_skipped_its_own_departure_suspends_its_rows() -> None:
    node = Node("n2", "n1")
    node.use(5, replace(N1, incarnation="n1#2"), N2, N3)
    assert node.may_restore


def test_skipped_maps_that_have_changed_no_holders_cost_no_log() -> None:
    node = Node("n2", "n3")
    node.use(5, N1, down(N2, 5), down(N3, 5), previous=1)
    assert not node.logs_key_for("n2")


def test_a_new_holder_that_has_skipped_maps_vouches_for_no_absence() -> None:
    node = Node("n2", "n3")
    node.use(5, N1, down(N2, 2), down(N3, 4))
    assert node.store.change_log.slots[node.slot].missed_by("n2", Baseline(1)) is None


def test_the_logs_are_closed_some_time_after_the_last_member_is_back() -> None:
    node = Node("n1", "n2")
    node.use(2, N1, down(N2, 2), N3)
    node.engine.jobs.tick(NOW + LOG_RETENTION_S)
    assert node.store.change_log.slots
    node.use(3, N1, N2, N3)
    node.engine.jobs.tick(NOW + LOG_RETENTION_S)
    assert not node.store.change_log.slots
