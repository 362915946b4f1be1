"""Every command about tiers, nodes and votes, from every state: exit 0 only if it is done."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.harness.memory_cluster import failed, joined
from tests.integration.cli.conftest import Run
from tests.integration.cli.staged import NODES, StagedCluster, drained, stopped
from tiercluster.cli.admin import goals, proposals
from tiercluster.errors import NoQuorum
from tiercluster.tiermap import (
    ChangeVoters,
    DiskIncluded,
    Drain,
    Member,
    NodeState,
    RemoveNode,
    Restore,
    Tier,
    TierRecovered,
    TierRef,
    TierState,
)

REF = "n2/cold"
TRIPPED = {"tiers": [{"tier": "cold", "breaker": "open"}]}
DRAIN = Drain(id="drain", by="op", node="n2", tiers=(Tier.COLD,))
RESTORE = Restore(id="restore", by="op", node="n2", tiers=(Tier.COLD,))

COMMANDS = (
    "tier drain n2/cold",
    "tier drain n2/cold --wait",
    "node drain n2",
    "node drain n2 --wait",
    "tier restore n2/cold",
    "tier restore n2/cold --wait",
    "node restore n2",
    "node restore n2 --wait",
    "node remove n2",
    "tier probe n2/*",
    "status --wait",
)
# The exit codes, in the order of COMMANDS. "Broken" says that probes of n2/cold fail.
CODES = {
    "up": "0000 0000 6 0 0",
    "broken, and nobody has noticed": "0000 1515 6 1 0",  # `status` only listens
    "broken, and tripped": "0000 1515 6 1 5",
    "broken, and suspect": "6666 1515 6 1 5",
    "broken, and down": "0000 0505 6 1 5",
    "down": "0000 0000 6 0 5",
    "recovering": "0000 0000 6 0 0",
    "draining": "0000 0000 6 0 0",
    "broken, and draining": "0000 1515 6 1 0",
    "drained": "0000 0000 6 0 0",
    "broken, and drained": "0000 0505 6 1 0",
    "silent": "0505 1515 6 3 5",
    "stopped": "0000 1111 0 3 5",
    "drained, and stopped": "0000 0505 0 3 5",
    "removed": "1111 1105 0 4 0",
    "without a quorum": "3333 3333 3 0 5",
}


def begin(cluster: StagedCluster, state: str, has_vote: bool = False) -> None:
    if not has_vote:
        cluster.commit(ChangeVoters(id="no vote", by="op", node="n2", raft=""))
    if state.startswith("broken"):
        cluster.broken.add(REF)
    removal = RemoveNode(id="remove", by="op", node="n2")
    history = {
        "suspect": [failed("n3/cold"), failed(REF)],
        "down": [failed(REF)],
        "recovering": [failed(REF), RESTORE],
        "draining": [DRAIN],
        "drained": [DRAIN, drained(REF)],
        "stopped": [stopped("n2")],
        "drained, and stopped": [DRAIN, drained(REF), stopped("n2")],
        "removed": [stopped("n2"), removal],
    }
    state = state.removeprefix("broken, and ")
    for command in history.get(state, ()):
        cluster.commit(command)
    if state == "tripped":
        cluster.said = {"n2": TRIPPED}
    if state in ("silent", "stopped", "drained, and stopped", "removed"):
        cluster.silent = {"n2"}
    if state == "without a quorum":
        cluster.said = {node: {"quorum": False} for node in NODES}
        cluster.trouble_of_proposals = NoQuorum("too few voters can reach each other")


def n2(cluster: StagedCluster) -> Member:
    member = cluster.map.member("n2")
    assert member is not None
    return member


def let_n2_work(cluster: StagedCluster) -> None:
    """It ends its drains, probes what is being restored, and gets its copies back."""
    for record in () if "n2" in cluster.silent else n2(cluster).tiers:
        ref, name = f"n2/{record.tier}", f"{record.tier}@{cluster.map.version}"
        if record.state is TierState.DRAINING:
            cluster.commit(replace(drained(ref), id=name))
        elif record.state is TierState.RECOVERING and ref in cluster.broken:
            cluster.commit(replace(failed(ref, record.generation), id=name))
        elif record.state is TierState.RECOVERING:
            back = TierRecovered(
                id=name, by="n2", ref=TierRef.parse(ref), generation=record.generation, keep=False
            )
            cluster.commit(back)
    if "n2" not in cluster.silent and not n2(cluster).disk_counts_as_copy:
        version = cluster.map.version
        cluster.commit(
            DiskIncluded(id=f"placed@{version}", by="n2", node="n2", known_version=version)
        )


@pytest.fixture
def clock(cluster: StagedCluster, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Each wait for a new map takes a second, in which n2 does its part."""
    clock = SimpleNamespace(now=0.0, time=lambda: clock.now)

    def on_watch() -> None:
        clock.now += 1.0
        let_n2_work(cluster)

    cluster.on_watch = on_watch
    monkeypatch.setattr(proposals, "time", clock)
    monkeypatch.setattr(proposals, "monotonic", clock.time)
    return clock


def is_done(command: str, cluster: StagedCluster) -> bool:
    """What exit code 0 promises, by the fake's own state."""
    member, waits = n2(cluster), "--wait" in command
    tiers = [member.tier(Tier.COLD)] if REF in command else member.tiers
    runs = member.state is NodeState.UP and "n2" not in cluster.silent
    states = {record.state for record in tiers}
    works = runs and not any(
        f"n2/{record.tier}" in cluster.broken for record in tiers if record.state is TierState.UP
    )
    if "drain" in command and waits:
        return states == {TierState.DRAINED} and (runs or member.state is NodeState.DOWN)
    if "drain" in command:
        return states <= {TierState.DRAINING, TierState.DRAINED}
    if "restore" in command and waits:
        return states == {TierState.UP} and works
    if "restore" in command:
        is_let_in = states <= {TierState.UP, TierState.RECOVERING}
        return is_let_in and (works or member.state is NodeState.DOWN)
    if "remove" in command:
        return member.state is NodeState.LEFT
    if "probe" in command:
        return runs and not cluster.broken
    is_sound = states <= {TierState.UP, TierState.DRAINED} and not cluster.said
    return member.state is NodeState.LEFT or (runs and is_sound)


@pytest.mark.slow_after_first
@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("state", CODES)
def test_a_command_exits_0_only_if_it_is_done(
    run: Run, cluster: StagedCluster, state: str, command: str
) -> None:
    begin(cluster, state)
    ran = run(*command.split(), *(["--timeout", "3"] if "--wait" in command else []))
    assert ran.code or is_done(command, cluster), ran.out
    assert ran.code == int(CODES[state].replace(" ", "")[COMMANDS.index(command)]), ran.err


def test_the_table_has_a_step_for_every_intent_and_condition() -> None:
    assert set(goals.TABLE) == set(goals.TierCondition)
    assert {len(row) for row in goals.TABLE.values()} == {len(goals.Intent)}
    assert set(goals.VOTE_TABLE) == set(goals.VoteCondition)
    assert {len(row) for row in goals.VOTE_TABLE.values()} == {len(goals.VoteIntent)}


VOTE_COMMANDS = (
    "add n2",
    "remove n2",
    "replace n1 n2",
    "replace n2 n3",
    "replace n2 n4",
    "recover n2 --force",
)
# The exit codes in that order, by whether n2 has a vote. n1 and n3 have one, and n4 has none.
VOTE_CODES = {
    "up": {False: "000006", True: "006606"},
    "unable to vote": {False: "505006", True: "506606"},
    "silent": {False: "101001", True: "106601"},
    "stopped": {False: "101001", True: "106601"},
    "removed": {False: "101001", True: "106601"},
    "without a quorum": {False: "333335", True: "336635"},
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("command", VOTE_COMMANDS)
@pytest.mark.parametrize("has_vote", [False, True])
@pytest.mark.parametrize("state", VOTE_CODES)
def test_a_command_about_votes_exits_0_only_if_it_is_done(
    run: Run, cluster: StagedCluster, state: str, has_vote: bool, command: str
) -> None:
    if "n4" in command:
        cluster.commit(replace(joined("n4"), raft=""))
    begin(cluster, state, has_vote)
    if state == "unable to vote":
        cluster.said = {"n2": {"voting": False}}
    if "recover" in command:  # it needs no quorum; but the fake nodes never say that they have one
        cluster.trouble_of_proposals = None
    verb, *nodes = command.split()
    ran = run("voter", verb, *nodes, "--timeout", "0")
    voters, unable = {m.id for m in cluster.map.voters}, cluster.silent | set(cluster.said)
    has_got = verb == "remove" or nodes[verb == "replace"] in voters - unable
    has_lost = verb in ("add", "recover") or nodes[0] not in voters
    assert ran.code or (has_got and has_lost), ran.out
    assert ran.code == int(VOTE_CODES[state][has_vote][VOTE_COMMANDS.index(command)]), ran.err
    assert not cluster.map.voter_change.since


def test_a_map_from_before_the_decision_does_not_count(
    run: Run, cluster: StagedCluster, clock: SimpleNamespace
) -> None:
    """All members that are asked lag behind, and show the tier as it was before it failed."""
    before = cluster.map
    cluster.commit(failed(REF))
    cluster.lagging = [before] * 100
    cluster.said = {node: {"version": before.version} for node in NODES}
    ran = run("tier", "restore", REF, "--wait", "--timeout", "3")
    assert (ran.code, "does not have map version" in ran.err) == (5, True)
    began = clock.now
    ran = run("tier", "drain", REF)
    assert (ran.code, clock.now - began) == (1, proposals.CONFIRM_S)
    assert ran.err.startswith("error: not confirmed after 5 s: the responding member")


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(
    "trouble",
    [
        lambda cluster: cluster.silent.add("n2"),
        lambda cluster: cluster.said.update(n2={"version": cluster.map.version - 1}),
    ],
)
def test_a_disk_may_be_pulled_only_once_its_own_node_knows_that_it_is_drained(
    run: Run, cluster: StagedCluster, trouble: Callable[[StagedCluster], None]
) -> None:
    begin(cluster, "drained")
    trouble(cluster)
    assert run("tier", "drain", REF, "--wait", "--timeout", "3").code == 5


def test_a_drain_that_somebody_calls_off_fails_at_once(run: Run, cluster: StagedCluster) -> None:
    cluster.later = [RESTORE]
    ran = run("tier", "drain", REF, "--wait")
    assert (ran.code, ran.err.splitlines()[-1]) == (1, "error: n2/cold is UP")


def test_a_restore_that_waits_ends_well_when_the_disk_is_repaired(
    run: Run, cluster: StagedCluster
) -> None:
    cluster.broken.add(REF)
    cluster.on_watch = cluster.broken.clear
    ran = run("tier", "restore", REF, "--wait")
    assert (ran.code, ran.err) == (0, "waiting: n2/cold failed its probe: io_error: EIO\n")
