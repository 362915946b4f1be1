"""Which changes of the map void a ledger, and when a cluster resumes from ledgers."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.maintenance.committed_log import INCARNATIONS, Committed
from tiercluster.tiermap import (
    AwaitDisks,
    InvalidateLedger,
    NodeBackfilled,
    NodeJoined,
    NodeSaved,
    ReplicaOutOfSync,
    ResumeCluster,
    StopCluster,
    apply,
)


def restart(log: Committed, node: str, has_crashed: bool, host: str = "") -> None:
    last = log.map.member(node).incarnation
    fields = {"cluster": "c", "address": "a:1", "incarnation": f"next-{last}", "expected": last}
    log.commit(
        NodeJoined,
        node,
        node=node,
        saved_incarnation=last,
        has_crashed=has_crashed,
        host=host,
        **fields,
    )


def test_voiding_spares_later_headers_and_other_members() -> None:
    log = Committed()
    before = log.map
    after = log.commit(InvalidateLedger, node="n1", known_version=before.version)
    assert after.invalidates_ledger("n1", before)
    assert not after.invalidates_ledger("n1", after)
    assert not after.invalidates_ledger("n2", before)


def test_voiding_that_a_stop_has_overtaken_spares_the_last_header() -> None:
    log = Committed()
    before = log.map
    log.commit(StopCluster)
    late = InvalidateLedger(id="late", by="n1", node="n1", known_version=before.version)
    assert not apply(log.state, late).map.invalidates_ledger("n1", before)


def test_a_ledger_is_void_once_a_slot_may_have_left_and_returned() -> None:
    log = Committed()
    log.stop("n2")
    before = log.join("n2", "again", "i2")
    taken = log.commit(
        NodeBackfilled, node="n2", incarnation="again", known_version=log.map.version
    )
    assert not taken.invalidates_ledger("n1", before)
    returned = log.join("n2", "once-more", "again")
    assert returned.invalidates_ledger("n1", before)
    assert not returned.invalidates_ledger("n1", taken)


def test_the_ledger_of_a_member_that_crashed_alone_is_void() -> None:
    log = Committed()
    before = log.map
    restart(log, "n1", has_crashed=True)
    assert [log.map.invalidates_ledger(node, before) for node in INCARNATIONS] == [
        True,
        False,
        False,
    ]


@pytest.mark.parametrize(("crashed", "backfills"), [(1, ["n1"]), (2, []), (3, [])])
def test_ledgers_count_unless_clean_disks_have_all(crashed: int, backfills: list[str]) -> None:
    log = Committed()
    before = log.map
    log.commit(AwaitDisks, known_version=before.version)
    for number, node in enumerate(INCARNATIONS):
        restart(log, node, has_crashed=number < crashed)
    after = log.commit(ResumeCluster, since=log.map.stop.since)
    assert [member.id for member in after.members if member.backfilling] == backfills
    assert [node for node in INCARNATIONS if after.invalidates_ledger(node, before)] == backfills


def test_the_ledger_of_the_first_member_counts_until_others_have_places() -> None:
    log = Committed()
    members = tuple(replace(m, backfilling=m.id != "n1") for m in log.map.members)
    before = replace(log.map, members=members, old_ring=log.map.ring[:1])
    log.state = replace(log.state, map=before)
    log.commit(AwaitDisks, known_version=before.version)
    for node in INCARNATIONS:
        restart(log, node, has_crashed=True)
    after = log.commit(ResumeCluster, since=log.map.stop.since)
    assert [member.id for member in after.serving] == ["n1"]
    assert not after.invalidates_ledger("n1", before)


def test_a_new_member_without_a_disk_is_no_second_fault() -> None:
    log = Committed()
    log.commit(AwaitDisks, known_version=log.map.version)
    log.join("n4", "new", "")
    for node in INCARNATIONS:
        restart(log, node, has_crashed=node == "n1")
    after = log.commit(ResumeCluster, since=log.map.stop.since)
    assert [member.id for member in after.members if member.backfilling] == ["n1", "n4"]


@pytest.mark.parametrize(
    ("hosts", "crashed", "is_planned", "backfills"),
    [
        ("aaa", 1, True, ["n1"]),
        ("aab", 2, True, ["n1", "n2"]),
        ("aaa", 2, True, []),
        ("abb", 2, True, []),
        ("aaa", 3, True, []),
        ("aab", 2, False, []),
    ],
)
def test_the_replicas_of_a_planned_stop_count_even_if_the_crashed_host_has_the_quorum(
    hosts: str, crashed: int, is_planned: bool, backfills: list[str]
) -> None:
    log = Committed()
    members = (replace(m, host=host) for m, host in zip(log.map.members, hosts, strict=True))
    log.state = replace(log.state, map=replace(log.map, members=tuple(members)))
    if is_planned:
        log.commit(StopCluster)
        for node, incarnation in INCARNATIONS.items():
            log.commit(NodeSaved, node, node=node, incarnation=incarnation, entries=1, lost=0)
    else:
        log.commit(AwaitDisks, known_version=log.map.version)
    for number, node in enumerate(INCARNATIONS):
        restart(log, node, has_crashed=number < crashed, host=hosts[number])
    after = log.commit(ResumeCluster, since=log.map.stop.since)
    assert [member.id for member in after.members if member.backfilling] == backfills


@pytest.mark.parametrize("flaw", ["", "incomplete", "earlier map", "out of sync", "crashed"])
def test_a_member_that_left_before_the_stop_is_no_second_fault_beside_a_complete_disk(
    flaw: str,
) -> None:
    log = Committed()
    log.stop("n2")
    if flaw == "out of sync":
        log.commit(ReplicaOutOfSync, "n1", node="n3", incarnation="i3", by_incarnation="boot#1")
    last = log.map.version
    log.commit(StopCluster)
    for node, version in (
        ("n1", last),
        ("n3", {"incomplete": 0, "earlier map": last - 1}.get(flaw, last)),
    ):
        report = {"entries": 1, "lost": 0, "complete_version": version}
        log.commit(NodeSaved, node, node=node, incarnation=INCARNATIONS[node], **report)
    for node, has_crashed in ("n1", True), ("n2", False), ("n3", flaw == "crashed"):
        restart(log, node, has_crashed)
    after = log.commit(ResumeCluster, since=log.map.stop.since)
    assert [member.id for member in after.serving] == (["n1", "n3"] if flaw else ["n3"])


def test_a_member_that_joins_empty_makes_no_room_to_vote_out_another() -> None:
    log = Committed()
    log.stop("n3")
    n1, n2, n3 = log.map.members
    members = replace(n1, raft="a:2"), replace(n2, unreachable_by=("n1",)), n3
    log.state = replace(log.state, map=replace(log.map, members=members))
    assert [member.id for member in log.join("n3", "again", "i3").serving] == ["n1", "n2"]
