"""When a disk leaves the placement and returns, and what the guard makes of that."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tiercluster.tiermap import (
    TIERS,
    DiskIncluded,
    DiskReadOnly,
    Drain,
    HandedOver,
    MapState,
    OutcomeCode,
    Rebalanced,
    ReplicaOutOfSync,
    ReportUnreachable,
    Tier,
    apply,
)

from .command_log import DONE, REFUSED, STALE, Log


def cold_generation(log: Log) -> int:
    member = log.map.member("n2")
    assert member is not None
    return member.tier(Tier.COLD).generation


def test_the_events_tell_that_a_disk_left_the_placement_and_returned() -> None:
    log = Log()
    log.lose("n2")
    generation = cold_generation(log)
    log.recover("n2")
    assert cold_generation(log) == generation, "its data is kept"
    assert log.map.excluded_disks == {"n2"}, "the stand-ins stay until it is complete"
    assert log.commit(DiskIncluded, node="n2", known_version=log.map.version) is DONE
    assert not log.map.excluded_disks
    assert [(e.ref, e.to_state, e.reason.partition(":")[0]) for e in log.state.events] == [
        ("n2/cold", "DOWN", "eio"),
        ("n2/cold", "DOWN", "out of service for too long, or too often"),
        ("n2/cold", "UP", "probes succeeded"),
        ("n2/cold", "UP", "refilled"),
    ]
    assert log.map.displaced_version == log.map.version


def test_a_disk_returns_only_in_service_and_under_the_map_in_which_it_was_complete() -> None:
    log = Log()
    log.lose("n2")
    known_version = log.map.version
    assert log.commit(DiskIncluded, node="n2", known_version=known_version) is STALE
    log.recover("n2")
    assert log.commit(DiskIncluded, node="n2", known_version=known_version) is STALE


@pytest.mark.parametrize(
    ("count", "failed", "excluded_disks"), [(1, 1, 0), (3, 2, 0), (4, 2, 2), (5, 3, 0)]
)
def test_no_disk_leaves_the_placement_if_most_have_failed(
    count: int, failed: int, excluded_disks: int
) -> None:
    log = Log(count)
    nodes = [member.id for member in log.map.members[:failed]]
    for step in log.fail, log.unplace:
        for node in nodes:
            step(node)
    assert len(log.map.excluded_disks) == excluded_disks


@pytest.mark.parametrize(
    ("tiers", "excluded_disks"), [((Tier.COLD,), {"n2"}), ((Tier.HOT,), set()), (TIERS, set())]
)
def test_a_drain_of_the_disk_alone_takes_it_out_of_the_placement(
    tiers: tuple[Tier, ...], excluded_disks: set[str]
) -> None:
    log = Log()
    log.commit(Drain, node="n2", tiers=tiers)
    assert log.map.excluded_disks == excluded_disks


@pytest.mark.parametrize("tiers", [(Tier.COLD,), TIERS], ids=["disk", "node"])
@pytest.mark.parametrize(("count", "code"), [(3, REFUSED), (4, DONE)])
def test_a_dead_disk_with_stand_ins_holds_up_no_drain_that_leaves_enough_disks(
    count: int, code: OutcomeCode, tiers: tuple[Tier, ...]
) -> None:
    log = Log(count)
    log.fail("n2")
    assert log.commit(Drain, node="n1", tiers=tiers) is REFUSED
    log.unplace("n2")
    assert log.commit(Drain, node="n1", tiers=tiers) is code


def test_a_dead_disk_with_stand_ins_still_counts_against_further_failures() -> None:
    log = Log(4)
    log.lose("n2")
    assert log.fail("n1") is REFUSED


def test_a_read_only_disk_is_down_but_readable_and_its_return_is_no_recovery() -> None:
    log = Log()
    for is_read_only in True, False:
        log.commit(DiskReadOnly, node="n2", incarnation="i", is_read_only=is_read_only)
        record = log.map.members[1].tier(Tier.COLD)
        assert (record.is_readable, record.since_version) == (True, 0)
    assert [(e.ref, e.to_state, e.reason) for e in log.state.events] == [
        ("n2/cold", "DOWN", "its disk is read-only"),
        ("n2/cold", "UP", "its disk accepts writes again"),
    ]


def test_a_read_only_disk_hides_no_entries() -> None:
    log = Log(1)
    log.commit(DiskReadOnly, node="n1", incarnation="i", is_read_only=True)
    assert not log.map.may_hide_entries


@pytest.mark.parametrize(("count", "code"), [(3, REFUSED), (4, DONE)])
def test_the_guard_counts_a_read_only_disk_like_a_dead_one(count: int, code: OutcomeCode) -> None:
    log = Log(count)
    log.commit(DiskReadOnly, node="n2", incarnation="i", is_read_only=True)
    assert log.commit(Drain, node="n1", tiers=(Tier.COLD,)) is REFUSED
    assert log.unplace("n2") is DONE
    assert log.commit(DiskIncluded, node="n2", known_version=log.map.version) is STALE
    assert log.commit(Drain, node="n1", tiers=(Tier.COLD,)) is code


def test_keys_do_not_move_on_the_word_of_members_that_have_become_stand_ins_since() -> None:
    log = Log(4)
    log.state = MapState(replace(log.map, old_ring=log.map.new_ring[:3]))
    known_version = log.map.version
    log.unplace("n2")
    assert log.commit(Rebalanced, known_version=known_version) is STALE
    assert (
        log.commit(HandedOver, node="n1", incarnation="i", known_version=known_version, stops=True)
        is STALE
    )


def test_the_failover_of_a_frozen_node_displaces_only_that_node() -> None:
    """So a node that skips those maps still trusts its replicas, which are the last copies."""
    log = Log()
    log.lose("n2")
    log.recover("n2")
    log.commit(DiskIncluded, node="n2", known_version=log.map.version)
    before = log.map
    assert log.commit(ReplicaOutOfSync, node="n1", incarnation="i", by_incarnation="i") is DONE
    assert not log.map.has_kept_slots("n1", before)
    for by in ("n2", "n3"):
        log.state = apply(log.state, ReportUnreachable(id=by, by=by, node="n1", incarnation="i"))
    assert [member.id for member in log.map.serving] == ["n2", "n3"]
    assert log.map.has_kept_slots("n3", before)
