"""When the next node of a rolling restart may stop, and the messages until then."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from tests.harness.memory_cluster import failed, joined
from tests.integration.cli.conftest import Run
from tests.integration.cli.staged import UNREACHABLE, StagedCluster, drained, stopped
from tiercluster.cli.admin import proposals
from tiercluster.cli.exit_codes import Stop
from tiercluster.errors import DeadlineExceeded, TierclusterError, Unavailable
from tiercluster.tiermap import Drain, Member, NodeState, ReasonCode, Tier
from tiercluster.tiermap.types import ClusterStop, VoterChange

NOW = ("--wait", "--timeout", "0")
NO_ROOM = {"slots_to_backfill": 3, "backfill_waits_for_room": 1}
COPYING = "is missing replicas of 3 slots, and is copying them (99% done)"


def change(cluster: StagedCluster, **changes: Any) -> None:
    """n2 as the map has it."""

    def changed(member: Member) -> Member:
        return replace(member, **changes) if member.id == "n2" else member

    members = tuple(map(changed, cluster.map.members))
    cluster.state = replace(cluster.state, map=replace(cluster.map, members=members))


def test_nothing_is_awaited_if_all_serve_and_have_their_copies(run: Run) -> None:
    ran = run("status", *NOW)
    assert (ran.code, ran.err) == (0, "")
    assert "nodes 3/3 UP\n" in ran.out


@pytest.mark.parametrize(
    ("said", "text"),
    [
        (
            {"serving": False, "serving_reason": "waiting for heartbeats from its peers"},
            "is not serving keys: waiting for heartbeats from its peers",
        ),
        (
            {"counters": {"slots_to_backfill": 1}},
            "is missing replicas of 1 slot, and is copying them (99% done)",
        ),
        (
            {"counters": NO_ROOM},
            "is missing replicas of 3 slots, and has no room for them until its disk is back",
        ),
        (
            {"counters": {"slots_to_backfill": 3, "backfill_waits_for_restart": 1}},
            "is missing replicas of 3 slots, and is waiting up to 90 s for a stopped node to "
            "return",
        ),
        ({"version": 1}, "has version 1 of the map and has not caught up with version 5"),
        ({"version": 6}, "already has version 6 of the map, while this report uses version 5"),
        ({"voting": False, "note": "it catches up"}, "is not voting: it catches up"),
    ],
)
def test_unfinished_work_in_a_nodes_status_is_awaited(
    run: Run, cluster: StagedCluster, said: dict[str, Any], text: str
) -> None:
    cluster.said = {"n2": said}
    ran = run("status", *NOW)
    assert (ran.code, ran.out) == (5, "")
    assert ran.err == f"error: not ready after 0 s: n2 {text}\n"


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"backfilling": True}, "is syncing"),
        ({"out_of_sync": ("n1",)}, "is not replicating the keys of n1"),
    ],
)
def test_missing_copies_in_the_map_are_awaited(
    run: Run, cluster: StagedCluster, changes: dict[str, Any], text: str
) -> None:
    change(cluster, **changes)
    assert f"not ready after 0 s: n2 {text}" in run("status", *NOW).err


@pytest.mark.parametrize("wait", [(), NOW])
def test_a_stopped_cluster_is_one_reason_and_not_one_for_each_node(
    run: Run, cluster: StagedCluster, wait: tuple[str, ...]
) -> None:
    change(
        cluster,
        state=NodeState.DOWN,
        reason="stopped",
        reason_code=ReasonCode.STOPPED,
        saved_incarnation="i",
    )
    cluster.state = replace(cluster.state, map=replace(cluster.map, stop=ClusterStop(1)))
    cluster.said = {"n1": {"serving": False, "serving_reason": cluster.map.why_stopped}}
    ran = run("status", *wait)
    assert (ran.out + ran.err).count("the cluster is starting, waiting for n2") == 1
    assert "is DOWN" not in ran.out + ran.err


def test_a_node_that_still_syncs_is_not_said_to_be_done(run: Run, cluster: StagedCluster) -> None:
    change(cluster, backfilling=True)
    assert "n2 is syncing (99% done)" in run("status", *NOW).err


def test_a_node_that_serves_nothing_is_not_said_to_serve_stale_reads(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.said = {"n2": {"serving": False, "is_in_minority": True}}
    said = run("status", *NOW).err
    assert "n2 can reach too few members" in said
    assert "stale" not in said


def test_a_voter_that_was_never_started_is_awaited(run: Run, cluster: StagedCluster) -> None:
    cluster.state = replace(cluster.state, map=replace(cluster.map, first_voters=(("n4", "h:2"),)))
    assert "n4 has not joined yet" in run("status", *NOW).err
    assert "n4 has not joined yet\n" in run("status").out


def test_nodes_that_are_out_are_awaited(run: Run, cluster: StagedCluster) -> None:
    cluster.silent = {"n3"}
    cluster.commit(stopped("n2"))
    assert "n2 is DOWN: stopped; n3 is not responding" in run("status", *NOW).err


def test_a_drained_node_is_awaited_with_advice_to_restore_it(
    run: Run, cluster: StagedCluster
) -> None:
    run("node", "drain", "n2")
    for tier in ("hot", "warm", "cold"):
        cluster.commit(drained(f"n2/{tier}"))
    assert "n2 is drained and is not serving keys" in run("status", *NOW).err
    assert "run `tiercluster node restore n2` to return it to service" in run("doctor").out


def test_status_wait_prints_its_reasons_and_returns_when_the_last_node_is_back(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.commit(stopped("n2"))
    back = replace(joined("n2"), id="again", incarnation="n2-b", expected="n2-a")
    cluster.later = [back]
    ran = run("status", "--wait")
    assert (ran.code, ran.err) == (0, "waiting: n2 is DOWN: stopped\n")


def test_a_wait_shows_one_figure_for_all_copying(run: Run, cluster: StagedCluster) -> None:
    counters = {"parts_to_copy": 1, "part_bytes_to_copy": 10 * 2**20}
    cluster.said = {node: {"counters": counters} for node in ("n2", "n3")}
    cluster.on_watch = cluster.said.clear
    assert run("status", "--wait").err == "waiting: about 20.0 MiB left to copy\n"


@pytest.mark.parametrize(("settles_s", "estimate"), [(60.0, ""), (0.0, ", 11.0 s at 1.0 MiB/s")])
def test_a_wait_estimates_its_end_only_once_the_rate_has_settled(
    run: Run,
    cluster: StagedCluster,
    monkeypatch: pytest.MonkeyPatch,
    settles_s: float,
    estimate: str,
) -> None:
    monkeypatch.setattr(proposals, "RATE_SETTLES_S", settles_s)
    counters = {
        "parts_to_copy": 1,
        "part_bytes_to_copy": 10 * 2**20,
        "copied_bytes_per_second": 2**20,
    }
    cluster.said = {"n2": {"counters": counters}}
    cluster.on_watch = cluster.said.clear
    assert run("status", "--wait").err == f"waiting: about 10.0 MiB left to copy{estimate}\n"


def test_status_wait_goes_on_while_no_member_answers(run: Run, cluster: StagedCluster) -> None:
    cluster.trouble = UNREACHABLE
    ran = run("status", *NOW)
    assert (ran.code, ran.err) == (5, f"error: not ready after 0 s: {UNREACHABLE}\n")


def test_a_drain_waits_for_the_replicas_of_those_that_stay(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.later = [drained(f"n2/{tier}") for tier in ("hot", "warm", "cold")]
    assert run("node", "drain", "n2", "--wait").code == 0
    cluster.said = {"n3": {"counters": {"slots_to_backfill": 3}}}
    ran = run("node", "drain", "n2", *NOW)
    assert (ran.code, ran.err) == (5, f"error: not done after 0 s: n3 {COPYING}\n")


@pytest.mark.parametrize("drain", ["tier drain n2/cold", "node drain n2"])
def test_a_drain_that_does_not_end_says_what_it_waits_for(
    run: Run, cluster: StagedCluster, drain: str
) -> None:
    cluster.said = {node: {"counters": {"slots_to_backfill": 3}} for node in ("n2", "n3")}
    ran = run(*drain.split(), *NOW)
    assert ran.code == 5
    assert ran.err.endswith(f"n2/cold is DRAINING; n3 {COPYING}\n")
    cluster.on_watch = cluster.said.clear
    tiers = ("cold",) if "cold" in drain else ("hot", "warm", "cold")
    cluster.later = [drained(f"n2/{tier}") for tier in tiers]
    ran = run(*drain.split(), "--wait")
    assert ran.code == 0
    assert ran.err.startswith("waiting: n2/")
    assert ran.err.splitlines()[0].endswith("n2/cold is DRAINING")


def test_a_differing_map_version_is_named_only_as_the_last_reason(
    run: Run, cluster: StagedCluster
) -> None:
    ahead = {"version": cluster.map.version + 1}
    cluster.said = {"n2": ahead, "n3": {"counters": {"slots_to_backfill": 3}}}
    assert run("status", *NOW).err == f"error: not ready after 0 s: n3 {COPYING}\n"
    cluster.said = {"n2": ahead}
    assert "n2 already has version" in run("status", *NOW).err


def test_a_drain_names_the_one_that_began_before_it(run: Run) -> None:
    run("tier", "drain", "n3/warm")
    assert run("tier", "drain", "n2/cold", *NOW).err.endswith(
        "; n3/warm has to finish draining first\n"
    )
    assert "first" not in run("tier", "drain", "n3/warm", *NOW).err


def test_the_stand_ins_of_a_drained_disk_are_waited_for_in_its_place(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.said = {"n2": {"counters": NO_ROOM}}
    assert run("tier", "restore", "n2/cold", *NOW).code == 5, "the map has its disk in service"
    cluster.later = [drained("n2/cold")]
    assert run("tier", "drain", "n2/cold", "--wait", "--timeout", "5").code == 0
    assert run("status", *NOW).code == 0
    cluster.said["n3"] = {"counters": {"slots_to_backfill": 3}}
    assert run("status", *NOW).code == 5
    assert run("check").code == 1


def test_a_removal_that_ends_replication_waits_for_complete_owners(
    run: Run, cluster: StagedCluster
) -> None:
    run("voter", "remove", "n2")
    cluster.commit(stopped("n2"))
    cluster.said = {"n3": {"counters": {"slots_to_backfill": 3}}}
    ran = run("node", "remove", "n2")
    assert (ran.code, f"n3 {COPYING}" in ran.err, "--force" in ran.err) == (6, True, True)
    assert run("node", "remove", "n2", "--force").code == 0
    assert run("node", "remove", "n2").out.startswith("n2 was already removed (state LEFT, ")


def test_the_removal_of_a_dead_node_that_leaves_three_does_not_wait(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.commit(joined("n4"))
    run("voter", "remove", "n2")
    members = (replace(m, state=NodeState.DOWN) if m.id == "n2" else m for m in cluster.map.members)
    cluster.state = replace(cluster.state, map=replace(cluster.map, members=tuple(members)))
    cluster.said = {"n3": {"counters": {"slots_to_backfill": 3}}}
    assert run("node", "remove", "n2").code == 0


def test_the_first_line_names_the_nodes_that_serve_nothing(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.said = {"n2": {"serving": False}}
    assert "nodes 3/3 UP, n2 not serving\n" in run("status").out


def test_a_drain_that_loses_entries_needs_force(run: Run, cluster: StagedCluster) -> None:
    cluster.state = replace(
        cluster.state, map=replace(cluster.map, members=(cluster.member("n2"),))
    )
    ran = run("node", "drain", "n2")
    assert ran.code == 6
    assert "all entries of n2 would be lost" in ran.err
    assert "--force overrides it" in ran.err
    assert run("node", "drain", "n2", "--force").code == 0


@pytest.mark.parametrize("error", [UNREACHABLE, DeadlineExceeded("no response in time")])
def test_a_member_that_restarts_during_the_wait_is_asked_again_after_a_pause(
    run: Run, cluster: StagedCluster, monkeypatch: pytest.MonkeyPatch, error: TierclusterError
) -> None:
    pauses: list[float] = []

    def go_away() -> None:
        cluster.trouble = error
        raise error

    def come_back(pause_s: float) -> None:
        pauses.append(pause_s)
        cluster.trouble, cluster.said = None, {}

    monkeypatch.setattr(proposals, "time", SimpleNamespace(sleep=come_back))
    monkeypatch.setattr(proposals, "monotonic", lambda: 0.0)
    cluster.said, cluster.on_watch = {"n2": {"serving": False}}, go_away
    assert (run("status", "--wait").code, pauses) == (0, [proposals.POLL_S])


@pytest.mark.parametrize(
    ("command", "says"),
    [
        ("tier restore n2/cold", "n2/cold is UP in the map, but n2 has not confirmed it"),
        ("tier restore n3/cold", "n3 is DOWN"),
    ],
)
def test_a_restore_names_the_node_that_it_waits_for(
    run: Run, cluster: StagedCluster, command: str, says: str
) -> None:
    cluster.commit(Drain(id="drain", by="op", node="n3", tiers=(Tier.COLD,)))
    cluster.commit(drained("n3/cold"))
    cluster.commit(stopped("n3"))
    cluster.silent = {"n2", "n3"}
    assert run(*command.split(), *NOW).err == f"error: not done after 0 s: {says}\n"


def test_a_restore_names_its_own_tier_and_not_another_that_fails(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.commit(failed("n1/warm"))
    cluster.said = {"n2": {"tiers": [{"tier": "cold", "breaker": "open"}]}}
    assert "after 0 s: n2/cold is failing" in run("tier", "restore", "n2/cold", *NOW).err


@pytest.mark.slow
@pytest.mark.parametrize("counter", ["parts_to_copy", "parts_without_room"])
def test_a_drain_says_that_it_waits_for_its_parts(
    run: Run, cluster: StagedCluster, counter: str
) -> None:
    cluster.said = {"n2": {"counters": {counter: 7}}}
    assert "7 parts of large values" in run("tier", "drain", "n2/cold", *NOW).err


def place(cluster: StagedCluster, hosts: str, voters: int, **of_map: Any) -> None:
    """n1, n2 and n3 run on these hosts, one letter each, and the first ``voters`` vote."""
    members = tuple(
        replace(member, host=host, raft=member.raft if at < voters else "")
        for at, (member, host) in enumerate(zip(cluster.map.members, hosts, strict=False))
    )
    tier_map = replace(cluster.map, members=members, **{"voters_since": 1, **of_map})
    cluster.state = replace(cluster.state, map=tier_map)


@pytest.mark.parametrize(
    ("hosts", "voters", "replicas", "why"),
    [
        ("a", 1, 2, "run nodes on three machines"),
        ("aaa", 1, 2, "give each its own --host"),
        ("aab", 3, 2, "2 of 3 voters are on host a"),
        ("abc", 3, 1, "values have no replicas"),
    ],
)
def test_redundant_waits_while_one_machine_is_essential(
    run: Run, cluster: StagedCluster, hosts: str, voters: int, replicas: int, why: str
) -> None:
    place(cluster, hosts, voters, replicas=replicas)
    ran = run("status", "--redundant", "--timeout=0")
    assert (ran.code, why in ran.err) == (5, True)
    assert run("status", *NOW).code == 0


def test_redundant_returns_for_three_voters_on_three_hosts(
    run: Run, cluster: StagedCluster
) -> None:
    place(cluster, "abc", 3)
    ran = run("status", "--redundant", *NOW)
    assert (ran.code, ran.err) == (0, "")


def disk(limit: int, used: int, slots: int = 600) -> dict[str, Any]:
    """The status of a disk that has room for persistent values in 90 % of its limit, in MB."""
    megabytes = {"disk_limit_bytes": limit, "persistent_bytes": used, "spare_bytes": 0.9 * limit}
    counters = {name: int(size * 10**6) for name, size in megabytes.items()}
    return {"counters": counters | {"slots_kept": slots}}


@pytest.mark.parametrize(
    ("n2", "others", "is_too_small"),
    [
        pytest.param(disk(20, 18), disk(150, 40), True, id="small and full"),
        pytest.param(disk(20, 0), disk(150, 40), True, id="smaller than any value"),
        pytest.param(
            {"tiers": [{"tier": "cold", "note": "shrunk", "errors": 3}]}, {}, True, id="shrunk"
        ),
        pytest.param(disk(50, 40), disk(150, 40), False, id="small, but all fits"),
        pytest.param(disk(150, 135, 700), disk(150, 135), False, id="equal, and all full"),
        pytest.param(disk(50, 45, 320), disk(150, 135, 900), False, id="small, as is its weight"),
    ],
)
def test_redundant_waits_while_a_disk_is_too_small_for_its_copies(
    run: Run, cluster: StagedCluster, n2: dict[str, Any], others: dict[str, Any], is_too_small: bool
) -> None:
    place(cluster, "abc", 3)
    cluster.said = {"n1": others, "n2": n2, "n3": others}
    ran = run("status", "--redundant", *NOW)
    assert (ran.code, "n2/cold" in ran.err) == (5 if is_too_small else 0, is_too_small)
    ran = run("status", *NOW)  # a restart with a larger --cold must stay possible
    assert (ran.code, "n2/cold is UP, but" in ran.out) == (0, is_too_small)


def test_wait_says_what_it_has_not_waited_for(run: Run, cluster: StagedCluster) -> None:
    place(cluster, "aaa", 1)
    assert "note: n1 is the only voter" in run("status", *NOW).err


def test_a_healthy_change_of_the_voters_is_not_described_as_a_failure(
    run: Run, cluster: StagedCluster
) -> None:
    place(cluster, "abc", 1, voter_change=VoterChange(5, "n2", "n2:2", is_automatic=True))
    cluster.said = {"n2": {"note": "cannot vote yet: no Raft link", "cannot_vote_yet": True}}
    assert "more voters are being added" in run("status", *NOW).err
    place(cluster, "abc", 1, voter_change=VoterChange(), voters_since=cluster.map.version)
    cluster.said = {node: {"quorum": False} for node in ("n1", "n2", "n3")}
    assert run("status", *NOW).err.endswith(": the new voters have not elected a leader yet\n")
    cluster.silent = {"n1"}
    assert "there is no quorum" in run("status", *NOW).err


def test_a_node_is_given_a_moment_to_hear_from_new_voters(run: Run, cluster: StagedCluster) -> None:
    place(cluster, "abc", 3, voters_since=cluster.map.version)
    cluster.said = {"n3": {"quorum": False, "map_age_s": 0.5}}
    assert run("status", *NOW).err.endswith(": n3 is waiting to hear from the new voters\n")
    cluster.said = {"n3": {"quorum": False, "map_age_s": 30.0}}
    assert "n3 sees no quorum" in run("status", *NOW).err


def test_a_wait_prints_its_progress_rarely_and_only_if_it_has_changed(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposals, "POLL_S", 0.0)
    monkeypatch.setattr(proposals, "read_view", lambda _: None)
    times = iter([0, 0, 0, 0, proposals.PROGRESS_S + 1, 3 * proposals.PROGRESS_S])
    monkeypatch.setattr(proposals, "monotonic", lambda: next(times))
    reasons = iter([["a"], ["a", "b"], ["a"], ["a", "b"], ["a", "b"], []])
    proposals.poll_until_ready(lambda _: next(reasons), None, 60.0)
    assert capsys.readouterr().err == "waiting: a\nwaiting: a; b\n"


def test_a_wait_for_nodes_that_are_starting_sounds_like_an_error_only_when_it_fails(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposals, "POLL_S", 0.0)
    nobody = Mock(side_effect=Unavailable("no member reachable at a:1"))
    monkeypatch.setattr(proposals, "read_view", nobody)
    monkeypatch.setattr(proposals, "monotonic", Mock(side_effect=[0, 0, 60]))
    with pytest.raises(Stop, match="no member reachable at a:1"):
        proposals.poll_until_ready(lambda _: [], None, 60.0)
    assert capsys.readouterr().err == "waiting: for a node to answer at a:1\n"
