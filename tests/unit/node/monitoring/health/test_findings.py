"""Each kind of finding arises from its cause, and whose word counts that there is a quorum."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tiercluster.cluster.protocol.node_status import TierNote, TierReport
from tiercluster.node.monitoring.health.findings import RULES, FindingKind, awaited, findings
from tiercluster.node.monitoring.health.view import View
from tiercluster.tiermap import (
    ON_ETCD,
    TIERS,
    AdminState,
    Health,
    Member,
    NodeState,
    ReasonCode,
    Tier,
    TierMap,
    TierRecord,
)
from tiercluster.tiermap.types import AUTOPILOT_OFF, ClusterStop, VoterChange

from .statuses import WELL

NODES = ("n1", "n2", "n3")
LOST = {"quorum": False, "hears_quorum": False}
IDLE = {"serving": False}
TOLD = {"quorum": False, "voting": False}  # of a quorum, by another member
STUCK_LOG = TOLD | {"is_log_stuck": True}
STUCK_COLD = {"counters": {"disk_stuck": 1}}
NO_ROOM = {"slots_to_backfill": 3, "backfill_waits_for_room": 1}
TRIPPED = (TierReport("cold", breaker="half_open"),)
ROWS = {"counters": {"persistent_entries": 5}}
EXCLUDED = {"disk_excluded_version": 8}


def view(
    member: dict[str, Any] | None = None,
    says: dict[str, Any] | None = None,
    all_say: dict[str, Any] | None = None,
    silent: tuple[str, ...] = (),
    raft: str = "h:2",
    hosts: str = "h1 h2 h3",
    others: dict[str, Any] | None = None,
    **of_map: Any,
) -> View:
    """A healthy cluster, but for n2 in the map (``member``) and in its own status (``says``)."""
    members = [Member(n, "h:1", raft, host=h) for n, h in zip(NODES, hosts.split(), strict=True)]
    members = [replace(m, **(member if m.id == "n2" else others) or {}) for m in members]
    statuses = {node: replace(WELL, **all_say or {}) for node in NODES}
    statuses["n2"] = replace(statuses["n2"], **says or {})
    tier_map = TierMap(version=9, members=tuple(members), **{"replicas": 2} | of_map)
    return View(tier_map, {node: status for node, status in statuses.items() if node not in silent})


def cold(**record: Any) -> dict[str, Any]:
    return {"tiers": (TierRecord(Tier.HOT), TierRecord(Tier.WARM), TierRecord(Tier.COLD, **record))}


def all_tiers(**record: Any) -> dict[str, Any]:
    return {"tiers": tuple(TierRecord(tier, **record) for tier in TIERS)}


# A view, what is found in it, and whether `status --wait` waits.
CASES: list[tuple[View, str, bool]] = [
    (view(), "", False),
    (view(all_say=LOST), "no_quorum, cut_off n1, cut_off n2, cut_off n3", True),
    (view(says=LOST), "cut_off n2", True),
    (view(all_say=IDLE), "outage, not_serving n1, not_serving n2, not_serving n3", True),
    (view(all_say=IDLE, silent=("n2",)), "silent n2, not_serving n1, not_serving n3", True),
    (view(says={"is_in_minority": True, "serving": False}), "not_serving n2, cut_off n2", True),
    (view(says={"digest": "other"}), "disagree", False),
    (view(says={"too_far": {"n1": 160}}), "too_far n2", False),
    (view(says={"failed_frames": 1}), "disagree n2", False),
    (view({"state": NodeState.DOWN}, silent=("n2",)), "node_down n2", True),
    (view({"state": NodeState.LEFT}, silent=("n2",)), "no_vote n2", True),
    (view({"state": NodeState.LEFT, "raft": ""}, silent=("n2",)), "", False),
    (view(silent=("n2",)), "silent n2", True),
    (view(says=TOLD), "no_vote n2", True),
    (view(says=STUCK_LOG), "disk_stuck n2", True),
    (view(says=STUCK_LOG | LOST), "disk_stuck n2", True),
    (view(says=STUCK_LOG | {"is_in_minority": True}), "disk_stuck n2, cut_off n2", True),
    (view(all_say=LOST, says=STUCK_LOG), "no_quorum, disk_stuck n2", True),
    (view(says=STUCK_COLD), "disk_stuck n2/cold", True),
    (view(says=STUCK_COLD | {"tiers": TRIPPED}), "tier_failing n2/cold", True),
    (view(says=TOLD, raft=ON_ETCD), "no_vote n2", True),
    (view({"raft": ""}, TOLD), "", False),
    (view(first_voters=(("n1", "h:2"), ("n4", "h:2"))), "not_joined n4", True),
    (view(says={"other_voters": "n2 (since version 3)"}), "other_voters n2", True),
    (
        view({"incarnation": "t#1"}, {"raft": "moved:2", "incarnation": "t"}),
        "other_voters n2",
        True,
    ),
    (view(says={"strangers": ("n1",)}), "stranger n1", True),
    (view(says={"raft": "moved:2", "incarnation": "not joined yet"}), "", False),
    (view(says={"serving": False}), "not_serving n2", True),
    (view(says={"handoff_s": 0.0}), "handoff n2", True),
    (view(says={"handoff_s": 60.0}), "handoff_stuck n2", True),
    (view(says=IDLE | {"handoff_s": 60.0}), "not_serving n2", True),
    (view({"handed_over": True}, {"serving": False}), "no_tier n2", True),
    (view({"stopping": True}), "stopping n2", True),
    (view({"stopping": True, "handed_over": True}, IDLE), "no_tier n2", True),
    (view({"stopping": True}, stop=ClusterStop(8)), "stopped", True),
    (view({"backfilling": True}, {"serving": False}), "syncing n2", True),
    (view(says={"version": 8}), "other_version n2", True),
    (view(cold(health=Health.DOWN), {"tiers": TRIPPED}), "tier_down n2/cold", True),
    (view(cold(health=Health.RECOVERING)), "tier_recovering n2/cold", True),
    (view(cold(health=Health.DOWN), ROWS), "tier_down n2/cold", True),
    (
        view(cold(health=Health.DOWN), ROWS, replicas=1),
        "tier_down n2/cold, unsafe_restart n2",
        True,
    ),
    (
        view(cold(health=Health.DOWN), ROWS | TOLD, replicas=1),
        "no_vote n2, tier_down n2/cold, unsafe_stop n2",
        True,
    ),
    (view(cold(suspect=True)), "tier_failing n2/cold", True),
    (view(says={"tiers": TRIPPED}), "tier_failing n2/cold", True),
    (
        view(says={"tiers": (TierReport("cold", note=TierNote.SHRUNK),)}),
        "tier_limited n2/cold",
        False,
    ),
    (view(says={"tiers": (TierReport("cold", errors=3),)}), "tier_errors n2/cold", False),
    (view(says={"tiers": (TierReport("cold", errors=2),)}), "", False),
    (view(says={"tiers": (TierReport("cold", is_slow=True),)}), "tier_slow n2/cold", False),
    (view(cold(admin=AdminState.DRAINING)), "draining n2/cold", True),
    (view(cold(admin=AdminState.OUT), {"tiers": TRIPPED}), "tier_drained n2/cold", False),
    (view(all_tiers(admin=AdminState.DRAINING)), "draining n2", True),
    (view(all_tiers(admin=AdminState.OUT), {"serving": False}), "node_drained n2", True),
    (view(says={"counters": NO_ROOM}), "lacks_copies n2", True),
    (
        view(says={"counters": NO_ROOM, "tiers": TRIPPED}),
        "tier_failing n2/cold, no_room n2",
        True,
    ),
    (
        view(cold(admin=AdminState.OUT), {"counters": NO_ROOM}),
        "no_room n2, tier_drained n2/cold",
        True,
    ),
    (
        view(cold(health=Health.DOWN) | EXCLUDED, {"counters": NO_ROOM, "tiers": TRIPPED}),
        "tier_down n2/cold, unplaced n2/cold",
        False,
    ),
    (
        view(
            EXCLUDED, {"counters": NO_ROOM, "tiers": (TierReport("cold", note=TierNote.READ_ONLY),)}
        ),
        "tier_failing n2/cold, unplaced n2/cold",
        False,
    ),
    (
        view(says={"tiers": (TierReport("cold", note=TierNote.READ_ONLY),)}),
        "tier_failing n2/cold",
        True,
    ),
    (view(cold(is_read_only=True)), "tier_failing n2/cold", True),
    (view(cold(is_read_only=True, health=Health.DOWN)), "tier_down n2/cold", True),
    (
        view(cold(admin=AdminState.OUT) | EXCLUDED, {"counters": NO_ROOM}),
        "tier_drained n2/cold",
        False,
    ),
    (view(EXCLUDED), "lacks_copies n2", True),
    (view({"out_of_sync": ("n1",)}), "out_of_sync n2", True),
    (view(old_ring=(("n1", 1.0, 0, 0),)), "moving", True),
    (view({"saved_incarnation": "i"}, stop=ClusterStop(8)), "stopped", True),
    (view(voter_change=VoterChange(8, "n2")), "voters_changing n2", True),
    (view(says={"counters": {"index_excess_bytes": 1}}), "index_too_large n2", False),
    (view(says={"counters": {"memory_shortage_limit_bytes": 1}}), "memory_limit n2", False),
    (view(says={"counters": {"old_credentials": 3}}), "old_credentials n2", False),
    (view(says={"counters": {"credentials_not_reloaded": 1}}), "old_credentials n2", False),
    (view({"incarnation": "t#1"}, others={"incarnation": "t@0.3.0#1"}), "old_release n2", False),
    (view(says={"counters": {"dropped_disk_too_slow": 1}}), "dropped n2", False),
    (view(says={"counters": {"dropped_too_large": 1}}), "too_large n2", False),
    (view(says={"replicas": 1, "counters": {"not_persisted": 1}}), "too_large n2", False),
    (view(says={"counters": {"slots_lost": 1}}), "lost n2", False),
    (view(says={"counters": {"costly_values_lost": 1}}), "lost n2", False),
    (view(says={"counters": {"parts_without_room": 1, "last_copies": 1}}), "", False),
    (view(says={"counters": {"values_at_risk": 1}}), "at_risk n2", True),
    (view(says={"counters": {"rows_to_copy": 1}}), "lacks_copies n2", True),
    (
        view(says={"counters": {"slots_lost": 1, "costly_values_lost": 1}}),
        "lost n2, lost n2",
        False,
    ),
    (view(says={"counters": {"disk_saturated": 1}}), "saturated n2", False),
    (view(says={"counters": {"scrub_hurries": 1}}), "lacks_copies n2", True),
    (view(says={"counters": {"values_unreachable": 1}}), "unreachable n2", False),
    (view(says={"counters": {"parts_to_copy": 1}}), "lacks_copies n2", True),
    (view({"raft": ""}, voters_since=8), "voters_growing", True),
    (view({"raft": ""}, voters_since=8, autopilot=AUTOPILOT_OFF), "few_voters", False),
    (view(hosts="h1 h1 h1"), "copies_together, voters_together", False),
    (view(hosts="h1 h1 h2"), "voters_together, uneven_domains", False),
]


@pytest.mark.parametrize(("seen", "found", "waits"), CASES, ids=[case[1] for case in CASES])
def test_a_cause_gives_its_findings_and_no_others(seen: View, found: str, waits: bool) -> None:
    assert (
        ", ".join(f"{finding.kind} {finding.subject}".strip() for finding in findings(seen))
        == found
    )
    assert bool(awaited(seen)) == waits
    assert all(finding.subject in finding.text and finding.advice for finding in findings(seen))


def test_every_kind_has_a_rule_and_a_case() -> None:
    assert (
        set(FindingKind)
        == set(RULES)
        == {finding.kind for case in CASES for finding in findings(case[0])}
    )


@pytest.mark.parametrize("silent", [(), ("n3",)])
def test_a_quorum_that_is_lost_to_a_stuck_disk_is_not_blamed_on_the_network(
    silent: tuple[str, ...],
) -> None:
    no_quorum = findings(view(all_say=LOST, says=STUCK_LOG, silent=silent))[0]
    assert "the disk of n2" in no_quorum.advice
    assert "network" not in no_quorum.advice
    assert "recover" not in no_quorum.advice
    assert all(node in no_quorum.advice for node in silent)


def test_a_failing_tier_is_found_without_a_quorum_to_decide_it() -> None:
    found = findings(view(says={"tiers": TRIPPED}, all_say=LOST))
    assert [finding.kind for finding in found[:2]] == [
        FindingKind.NO_QUORUM,
        FindingKind.TIER_FAILING,
    ]


@pytest.mark.parametrize(("silent", "is_advised"), [(("n2",), False), (("n2", "n3"), True)])
def test_a_dead_node_that_too_few_are_left_to_vote_out_is_removed_by_hand(
    silent: tuple[str, ...], is_advised: bool
) -> None:
    found = findings(view({"unreachable_by": ("n1",)}, silent=silent, raft=ON_ETCD))
    assert ("node remove n2 --force" in found[0].advice) is is_advised


def test_a_quorum_that_is_only_known_second_hand_does_not_count() -> None:
    seen = view(all_say=TOLD, raft=ON_ETCD)
    assert (seen.has_quorum, seen.leader) == (False, None)


def test_a_non_voter_is_believed_in_place_of_voters_that_were_not_heard() -> None:
    seen = view({"raft": ""}, TOLD, silent=("n1", "n3"))
    assert (seen.has_quorum, seen.leader) == (True, "n1")


@pytest.mark.parametrize(
    ("record", "cause"),
    [
        ({"reason": "refused by a safety check", "evidence": (("kind", "gone"),)}, "is missing"),
        ({"evidence": (("probe", "no_space: the deadline is no matter"),)}, "its disk is full"),
        ({"reason": "reworded", "reason_code": ReasonCode.SLOW}, "much slower than its peers"),
        ({"reason": "a deadline was missed"}, "a deadline was missed"),
    ],
)
def test_the_cause_comes_from_the_kind_of_failure_not_from_its_text(
    record: dict[str, Any], cause: str
) -> None:
    assert cause in findings(view(cold(health=Health.DOWN, **record)))[0].text


def test_a_failed_memory_tier_gets_no_advice_about_disks() -> None:
    hot = TierRecord(Tier.HOT, Health.DOWN, evidence=(("kind", "io_error"),))
    (finding,) = findings(view({"tiers": (hot, TierRecord(Tier.WARM), TierRecord(Tier.COLD))}))
    assert "in memory" in finding.advice
    assert "disk" not in finding.advice


def test_a_repair_has_what_incomplete_slots_lack_of_complete_ones_and_the_parts() -> None:
    counters = {
        "slots_kept": 30,
        "slots_to_backfill": 10,
        "complete_slot_bytes": 20 * 2**20,
        "incomplete_slot_bytes": 4 * 2**20,
        "part_bytes_to_copy": 2 * 2**20,
        "copied_bytes_per_second": 2**15,
    }
    repair = view(says={"counters": counters}).repair
    assert repair is not None
    assert repair.text == "about 8.0 MiB left to copy, 4 min at 32.0 KiB/s"
    waiting = view(says={"counters": counters | {"backfill_waits_for_room": 1}})
    assert waiting.repair == (2 * 2**20, 2**15)
    assert view().repair is None


def test_a_repair_of_next_to_nothing_has_no_time_and_no_speed() -> None:
    repair = view(
        says={"counters": {"part_bytes_to_copy": 700, "copied_bytes_per_second": 119}}
    ).repair
    assert repair is not None
    assert repair.text == "about 700 B left to copy"


def test_a_start_that_waits_for_a_disk_names_it() -> None:
    says = {
        "serving_reason": "waiting for its disk, because /cold cannot be opened",
        "awaits_disk": True,
    }
    awaited_member = {"saved_incarnation": "i", "state": NodeState.DOWN}
    [stopped] = findings(view(awaited_member, says, stop=ClusterStop(8)))
    assert "n2 is waiting for its disk, because /cold" in stopped.text
    assert stopped.advice.startswith("mount")
