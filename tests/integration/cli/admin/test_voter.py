"""Votes given and taken from the command line."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.harness.memory_cluster import joined
from tests.integration.cli.conftest import Run
from tests.integration.cli.staged import NODES, StagedCluster, stopped
from tiercluster.cli.admin import voter
from tiercluster.errors import NoQuorum
from tiercluster.tiermap import ChangeVoters, Command, apply


def test_a_vote_is_taken_and_given_again(run: Run, cluster: StagedCluster) -> None:
    assert run("voter", "remove", "n3").out.startswith("the voters are n1, n2 (map version ")
    assert run("voter", "add", "n3", "--json").json["voters"] == ["n1", "n2", "n3"]


@pytest.mark.parametrize("host", ["", "shared"])
@pytest.mark.parametrize(("noun", "is_up"), [("voter", True), ("voter", False), ("node", False)])
def test_a_removed_voter_hands_its_vote_to_a_healthy_member(
    run: Run, cluster: StagedCluster, noun: str, is_up: bool, host: str
) -> None:
    for node in ("n4", "n5", "n6"):
        cluster.commit(replace(joined(node), raft="", declines_vote=node == "n5"))
    members = tuple(replace(member, host=host) for member in cluster.map.members)
    cluster.state = replace(cluster.state, map=replace(cluster.map, members=members))
    cluster.commit(stopped("n4"))
    if not is_up:
        cluster.commit(stopped("n3"))
    ran = run(noun, "remove", "n3")
    assert (ran.code, [m.id for m in cluster.map.voters]) == (0, ["n1", "n2", "n6"]), ran.err


def test_a_dead_voter_is_replaced_by_a_node_that_runs(run: Run, cluster: StagedCluster) -> None:
    assert "`tiercluster voter add NODE`" in run("voter", "remove", "n3").err
    cluster.commit(stopped("n2"))
    assert "`tiercluster node remove n2`" in run("voter", "replace", "n2", "n3").err
    assert [m.id for m in cluster.map.voters] == ["n1", "n3"]


@pytest.mark.parametrize("is_new_the_latest_voter", [False, True])
def test_a_voter_cannot_replace_another(
    run: Run, cluster: StagedCluster, is_new_the_latest_voter: bool
) -> None:
    if is_new_the_latest_voter:
        run("voter", "remove", "n3")
        run("voter", "add", "n3")
    ran = run("voter", "replace", "n1", "n3")
    assert (ran.code, len(cluster.map.voters)) == (6, 3)
    assert "n3 is already a voter" in ran.err


@pytest.mark.parametrize("words", [("n1", "n4"), ("n1", "n2"), ("n1", "n1")])
def test_a_replacement_never_just_removes_one_of_four_voters(
    run: Run, cluster: StagedCluster, words: tuple[str, str]
) -> None:
    cluster.commit(replace(joined("n4"), raft=""))
    run("voter", "add", "n4")
    assert (run("voter", "replace", *words).code, len(cluster.map.voters)) == (6, 4)


def test_no_voter_is_replaced_if_there_is_no_room_for_the_new_one(
    run: Run, cluster: StagedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(voter, "MAX_VOTERS", 3)
    cluster.commit(replace(joined("n4"), raft=""))
    ran = run("voter", "replace", "n1", "n4")
    assert (ran.code, "`tiercluster voter remove n1`, and then" in ran.err) == (6, True)
    assert [m.id for m in cluster.map.voters] == ["n1", "n2", "n3"]


def test_a_node_that_does_not_run_gets_no_vote_and_nobody_loses_one(
    run: Run, cluster: StagedCluster
) -> None:
    run("voter", "remove", "n3")
    cluster.silent = {"n3"}
    ran = run("voter", "replace", "n2", "n3", "--timeout", "0")
    assert (ran.code, ran.out) == (1, "")
    assert "n3 is UP and is not responding: start it with --join" in ran.err
    assert len(cluster.map.voters) == 2


@pytest.mark.usefixtures("clock")
def test_without_a_quorum_it_says_who_is_missing(run: Run, cluster: StagedCluster) -> None:
    cluster.trouble_of_proposals = NoQuorum("too few voters can reach each other")
    cluster.silent = {"n2", "n3"}
    ran = run("voter", "remove", "n3")
    assert ran.code == 3
    assert "the voters are n1, n2, n3, a majority of them must be running" in ran.err
    assert "no response from n2, n3" in ran.err


def test_a_vote_is_not_given_until_the_new_voters_have_a_quorum(
    run: Run, cluster: StagedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    run("voter", "remove", "n3")
    apply = cluster.commit

    def lose_the_quorum_with_it(command: Command) -> None:
        apply(command)
        if len(cluster.map.voters) == 3:
            cluster.trouble_of_proposals = NoQuorum("too few voters can reach each other")
            cluster.said = {node: {"quorum": False} for node in NODES}

    monkeypatch.setattr(cluster, "commit", lose_the_quorum_with_it)
    ran = run("voter", "add", "n3", "--timeout", "0")
    assert (ran.code, ran.out) == (5, "")


def test_no_voter_is_removed_before_its_vote_is_taken(run: Run, cluster: StagedCluster) -> None:
    cluster.commit(stopped("n3"))
    what_to_do = (
        "add a node and run `tiercluster node replace n3 NODE`, "
        "or remove it as a voter with `tiercluster voter remove n3`"
    )
    assert what_to_do in run("doctor").out
    ran = run("node", "remove", "n3")
    assert ran.code == 6
    assert what_to_do in ran.err
    assert run("node", "remove", "n3", "--force").code == 0
    found = {finding["check"]: finding for finding in run("doctor", "--json").json}
    assert (found["vote of n3"]["level"], found["vote of n3"]["advice"]) == ("fail", what_to_do)
    assert run("voter", "remove", "n3").code == 0
    assert "vote of n3" not in run("doctor").out


def test_a_voter_that_was_removed_by_force_can_be_replaced(
    run: Run, cluster: StagedCluster
) -> None:
    run("voter", "remove", "n3")
    cluster.commit(stopped("n2"))
    assert run("node", "remove", "n2", "--force").code == 0
    assert run("node", "replace", "n2", "n3").code == 0
    assert [voter.id for voter in cluster.map.voters] == ["n1", "n3"]


def test_a_node_joins_the_voters(run: Run, cluster: StagedCluster) -> None:
    run("voter", "remove", "n3")
    assert run("node", "join", "n3", "--json").json["voters"] == ["n1", "n2", "n3"]


def test_a_dead_node_is_replaced_by_one_command(run: Run, cluster: StagedCluster) -> None:
    assert "n3 is already a voter" in run("node", "replace", "n2", "n3").err
    run("voter", "remove", "n3")
    assert "n2 is UP: stop it first" in run("node", "replace", "n2", "n3").err
    cluster.commit(stopped("n2"))
    assert "n1 is already a voter" in run("node", "replace", "n2", "n1").err
    assert run("node", "replace", "n2", "n3", "--json").json["state"] == "LEFT"
    assert run("node", "replace", "n2", "n3", "--json").json["already"]
    assert [m.id for m in cluster.map.voters] == ["n1", "n3"]


def test_no_replacement_is_reported_if_no_vote_has_moved(run: Run, cluster: StagedCluster) -> None:
    run("voter", "remove", "n3")
    cluster.commit(stopped("n3"))
    said = run("node", "replace", "n3", "n2").err
    assert "the voters are unchanged" in said
    assert "has replaced" not in said


def test_replacing_a_node_without_a_vote_makes_no_voter(run: Run, cluster: StagedCluster) -> None:
    for node in ("n2", "n3"):
        run("voter", "remove", node)
    cluster.commit(stopped("n2"))
    assert "n2 is not a voter" in run("node", "replace", "n2", "n3").err
    assert [m.id for m in cluster.map.voters] == ["n1"]


@pytest.mark.parametrize("words", [("add", "n3"), ("replace", "n1", "n3")])
def test_a_node_that_cannot_vote_is_not_made_a_voter(
    run: Run, cluster: StagedCluster, words: tuple[str, ...]
) -> None:
    run("voter", "remove", "n3")
    cluster.said["n3"] = {"voting": False, "note": "cannot listen on n3:7801"}
    ran = run("voter", *words, "--timeout", "0")
    assert (ran.code, ran.out) == (5, "")
    assert "canceled after 0 s: n3 is not voting: cannot listen on n3:7801" in ran.err
    assert [m.id for m in cluster.map.next_voters] == ["n1", "n2"]


def with_n3_dead_and_n4_unable_to_vote(run: Run, cluster: StagedCluster) -> None:
    cluster.commit(joined("n4"))
    run("voter", "remove", "n4")
    cluster.commit(stopped("n3"))
    cluster.said["n4"] = {"voting": False}


@pytest.mark.parametrize("noun", ["voter", "node"])
def test_a_dead_voter_keeps_its_vote_if_the_new_one_cannot_vote(
    run: Run, cluster: StagedCluster, noun: str
) -> None:
    with_n3_dead_and_n4_unable_to_vote(run, cluster)
    assert run(noun, "replace", "n3", "n4", "--timeout", "0").code == 5
    assert [m.id for m in cluster.map.voters] == ["n1", "n2", "n3"]

    cluster.said.clear()
    assert run(noun, "replace", "n3", "n4").code == 0
    assert [m.id for m in cluster.map.voters] == ["n1", "n2", "n4"]


@pytest.mark.parametrize("finish", ["voter remove n3", "node replace n3 n4"])
def test_a_replacement_that_ends_halfway_says_so_and_can_be_finished(
    run: Run, cluster: StagedCluster, monkeypatch: pytest.MonkeyPatch, finish: str
) -> None:
    cluster.commit(replace(joined("n4"), raft=""))
    cluster.commit(stopped("n3"))
    applies = cluster.commit

    def apply_until_the_removal(command: Command) -> None:
        if isinstance(command, ChangeVoters) and command.node == "n3":
            cluster.said = {node: {"voting": False} for node in ("n1", "n2")}
        applies(command)

    with monkeypatch.context() as patches:
        patches.setattr(cluster, "commit", apply_until_the_removal)
        ran = run("node", "replace", "n3", "n4", "--timeout", "0")
    assert "now n1, n2, n3, n4: run `tiercluster voter remove n3` to finish" in ran.err

    cluster.said.clear()
    assert run(*finish.split()).code == 0
    assert [m.id for m in cluster.map.voters] == ["n1", "n2", "n4"]


def test_a_replacement_is_not_done_if_the_new_voter_has_fallen_silent_meanwhile(
    run: Run, cluster: StagedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.commit(joined("n4"))
    run("voter", "remove", "n4")
    applies = cluster.commit

    def apply_and_lose_n4(command: Command) -> None:
        if isinstance(command, ChangeVoters) and command.node == "n3":
            cluster.silent.add("n4")
        applies(command)

    monkeypatch.setattr(cluster, "commit", apply_and_lose_n4)
    ran = run("voter", "replace", "n3", "n4", "--timeout", "0")
    assert (ran.code, "n4 is not responding" in ran.err) == (5, True)


def test_no_vote_is_taken_while_too_few_of_the_others_can_vote(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.said["n2"] = {"voting": False, "note": "its disk is full"}
    ran = run("voter", "remove", "n3", "--timeout", "0")
    assert ran.code == 5
    assert "n2 is not voting: its disk is full" in ran.err
    assert len(cluster.map.next_voters) == 3


@pytest.mark.parametrize("said", [{"voting": False}, {"quorum": False}, {"version": 1}])
def test_a_new_voter_must_confirm_the_vote_that_the_map_gives_it(
    run: Run, cluster: StagedCluster, said: dict[str, object]
) -> None:
    run("voter", "remove", "n2")
    cluster.said["n3"] = said
    assert run("voter", "add", "n3", "--timeout", "0").code == 5


def test_a_change_that_another_one_has_replaced_fails(
    run: Run, cluster: StagedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def apply_both(command: Command) -> None:
        for change in (command, ChangeVoters(id="other", by="somebody", node="n2")):
            cluster.state = apply(cluster.state, change)

    monkeypatch.setattr(cluster, "commit", apply_both)
    ran = run("voter", "remove", "n3")
    assert ran.code == 1
    assert "another change" in ran.err


@pytest.fixture
def lost(cluster: StagedCluster, monkeypatch: pytest.MonkeyPatch) -> StagedCluster:
    """n2 and n3 are dead, and n1 has no quorum until a command is applied."""
    cluster.silent, cluster.said = {"n2", "n3"}, {"n1": {"quorum": False}}
    applies = cluster.commit
    monkeypatch.setattr(cluster, "commit", lambda one: (applies(one), cluster.said.clear()))
    return cluster


def test_a_recovery_warns_and_happens_only_by_force(run: Run, lost: StagedCluster) -> None:
    ran = run("voter", "recover", "n1")
    assert (ran.code, len(lost.map.voters)) == (6, 3)
    assert (
        "n1 will become the only voter, and n2, n3 will be treated as permanently lost" in ran.err
    )
    assert "add --forget" in ran.err
    assert run("voter", "recover", "n1", "--force", "--json").json["voters"] == ["n1"]
    assert [m.id for m in lost.map.serving] == ["n1"]


def test_a_recovery_is_not_done_before_a_node_serves(run: Run, lost: StagedCluster) -> None:
    ran = run("voter", "recover", "n1", "--force", "--forget", "--timeout", "0")
    assert (ran.code, lost.map.serving) == (5, ())
    assert "n1 is DOWN" in ran.err


@pytest.mark.parametrize(
    ("node", "n2", "code", "says"),
    [
        ("n1", {}, 6, "n2 still has a quorum"),
        ("n1", {"quorum": False, "version": 99}, 6, "n2 has a newer map than n1"),
        ("n3", {"quorum": False}, 1, "n3 is UP and is not responding: choose one of n1, n2"),
    ],
)
def test_a_recovery_is_refused_if_the_statuses_contradict_it(
    run: Run, lost: StagedCluster, node: str, n2: dict[str, object], code: int, says: str
) -> None:
    lost.silent, lost.said["n2"] = {"n3"}, n2
    ran = run("voter", "recover", node, "--force")
    assert (ran.code, len(lost.map.voters)) == (code, 3)
    assert says in ran.err


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """It moves only while a command sleeps, and calls ``then`` when a second has passed."""

    def sleep(seconds: float) -> None:
        clock.now += seconds
        if clock.now >= 1.0:
            clock.then()

    clock = SimpleNamespace(now=0.0, sleep=sleep, then=lambda: None)
    monkeypatch.setattr(voter, "time", clock)
    monkeypatch.setattr(voter, "monotonic", lambda: clock.now)
    return clock


def test_a_change_waits_for_an_election_but_not_for_long(
    run: Run, cluster: StagedCluster, clock: SimpleNamespace
) -> None:
    cluster.trouble_of_proposals = NoQuorum("too few voters can reach each other")
    assert run("voter", "remove", "n3").code == 3
    assert clock.now == pytest.approx(voter.ANSWER_S, abs=2 * voter.POLL_S)
    clock.then = lambda: setattr(cluster, "trouble_of_proposals", None)
    assert run("voter", "remove", "n3", "--json").json["voters"] == ["n1", "n2"]


def test_a_node_that_is_busy_is_asked_again_but_not_for_long(
    run: Run, cluster: StagedCluster, clock: SimpleNamespace
) -> None:
    run("voter", "remove", "n3")
    cluster.silent = {"n3"}
    assert run("voter", "add", "n3").code == 1
    assert clock.now == pytest.approx(voter.ANSWER_S, abs=2 * voter.POLL_S)
    clock.then = cluster.silent.clear
    assert run("voter", "add", "n3", "--json").json["voters"] == ["n1", "n2", "n3"]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("lack", [{"voting": False}, {"quorum": False}, {"serving": False}])
@pytest.mark.parametrize("passes", [False, True])
def test_a_recovery_waits_until_the_node_votes_and_serves(
    run: Run,
    cluster: StagedCluster,
    clock: SimpleNamespace,
    monkeypatch: pytest.MonkeyPatch,
    lack: dict[str, object],
    passes: bool,
) -> None:
    cluster.silent, cluster.said = {"n2", "n3"}, {"n1": {"quorum": False}}
    applies = cluster.commit

    def apply_and_lack(command: Command) -> None:
        applies(command)
        cluster.said = {} if passes and clock.now >= 1.0 else {"n1": lack}

    monkeypatch.setattr(cluster, "commit", apply_and_lack)
    clock.then = lambda: passes and cluster.said.clear()
    ran = run("voter", "recover", "n1", "--force", "--timeout", "3")
    assert (ran.code, round(clock.now)) == ((0, 1) if passes else (5, 3))


def test_a_recovery_is_not_done_before_the_new_voter_has_decided_something(
    run: Run, lost: StagedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    applies = lost.commit

    def decide_no_more(command: Command) -> None:
        applies(command)
        lost.trouble_of_proposals = NoQuorum("too few voters can reach each other")

    monkeypatch.setattr(lost, "commit", decide_no_more)
    ran = run("voter", "recover", "n1", "--force", "--timeout", "0")
    assert (ran.code, "have not reached agreement yet" in ran.err) == (5, True)


def test_node_join_obeys_its_timeout(
    run: Run, cluster: StagedCluster, clock: SimpleNamespace
) -> None:
    run("voter", "remove", "n3")
    cluster.said["n3"] = {"voting": False}
    assert (run("node", "join", "n3", "--timeout", "2").code, round(clock.now)) == (5, 2)
