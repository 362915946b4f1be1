"""Who observes, and how the votes and the guard treat a host or a zone that goes as a whole."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from tests.harness.joins import joined
from tiercluster.tiermap import (
    ON_ETCD,
    MapState,
    Member,
    NodeState,
    OutcomeCode,
    RemoveNode,
    ReportUnreachable,
    Tier,
    TierFailed,
    TierMap,
    TierRef,
    apply,
)
from tiercluster.tiermap.types import MAX_GRANTORS


def cluster(hosts: str) -> MapState:
    """A member on each of these hosts, each named by a letter. The first three vote."""
    members = tuple(
        Member(f"n{i:03}", "a:1", "r:1" * (i < 3), incarnation="i", host=host)
        for i, host in enumerate(hosts)
    )
    return MapState(TierMap("c", 1, 1, members, "d"))


def on(state: MapState, hosts: str) -> list[str]:
    return [m.id for m in state.map.members if m.host in hosts]


def report(state: MapState, by: str, nodes: list[str]) -> MapState:
    also = tuple((node, "i") for node in nodes[1:])
    name = f"r{len(state.outcomes)}"
    return apply(
        state, ReportUnreachable(id=name, by=by, node=nodes[0], incarnation="i", also=also)
    )


def down(state: MapState) -> list[str]:
    return [m.id for m in state.map.members if m.state is NodeState.DOWN]


@pytest.mark.parametrize("hosts", ["abc" * 2, "abc" * 32, "abc" + "a" * 9])
def test_two_reports_vote_out_a_whole_host_whatever_its_share(hosts: str) -> None:
    state = cluster(hosts)
    for by in ("n001", "n002"):
        assert not down(state)
        state = report(state, by, on(state, "a"))
    assert (down(state), state.map.version) == (on(state, "a"), 3)


@pytest.mark.parametrize("hosts", ["aaa" + "aaa", "abc" + "def"], ids=["one host", "six hosts"])
def test_late_members_that_are_not_one_fault_go_only_as_far_as_the_guard_allows(hosts: str) -> None:
    state = cluster(hosts)
    for by in ("n001", "n002"):
        state = report(state, by, ["n003", "n004", "n005"])
    assert down(state) == ["n003", "n004"]


def test_the_report_of_a_member_that_is_no_grantor_does_not_count() -> None:
    state = report(cluster("abcd"), "n003", ["n000"])
    assert (state.outcomes[-1].code, state.map.version) == (OutcomeCode.STALE, 1)


def test_each_member_of_a_report_is_judged_by_itself() -> None:
    also = (("n003", "earlier"), ("n004", "i"), ("unknown", "i"), ("n000", "i"))
    command = ReportUnreachable(id="r", by="n000", node="n001", incarnation="earlier", also=also)
    members = apply(cluster("abcde"), command).map.members
    assert [m.id for m in members if m.unreachable_by] == ["n004"]


@pytest.mark.parametrize("is_slow", [False, True])
def test_the_disks_of_one_host_may_all_fail_and_then_no_other(is_slow: bool) -> None:
    state = cluster("abc" + "a" * 7)
    for node in on(state, "a") + on(state, "b"):
        ref = TierRef(node, Tier.COLD)
        state = apply(
            state,
            TierFailed(id=node, by=node, ref=ref, generation=1, reason="sick", is_slow=is_slow),
        )
    codes = [outcome.code for outcome in state.outcomes]
    assert codes == [OutcomeCode.DONE] * 8 + [OutcomeCode.REFUSED]


# --- on etcd --------------------------------------------------------------------------------------


def on_etcd(hosts: str, state: MapState | None = None, prefix: str = "n") -> MapState:
    state = state or MapState()
    for i, host in enumerate(hosts):
        node = f"{prefix}{i:03}"
        state = apply(state, replace(joined(node, id=node, raft=ON_ETCD), host=host))
    return state


@pytest.mark.parametrize(
    ("hosts", "seats"),
    [
        ("abcd", [1, 1, 1, 1]),
        ("abcdefgh", [1] * MAX_GRANTORS),
        ("a" * 8, [MAX_GRANTORS]),
        ("aaaabbbbcccc", [1, 2, 2]),
        ("aaaaaabc", [1, 1, 1]),
    ],
)
def test_on_etcd_a_few_members_observe_and_no_host_has_half_if_that_can_be_avoided(
    hosts: str, seats: list[int]
) -> None:
    tier_map = on_etcd(hosts).map
    by_host = Counter(m.host for m in tier_map.members if m.id in tier_map.lease_grantors)
    assert sorted(by_host.values()) == seats


def test_on_etcd_a_grantor_keeps_its_seat_until_it_is_removed() -> None:
    state = on_etcd("abcde")
    grantors = state.map.lease_grantors
    state = on_etcd("fg", state, prefix="a")
    assert state.map.lease_grantors == grantors
    state = apply(state, RemoveNode(id="x", by="op", node="n000", force=True))
    assert state.map.lease_grantors == ("a000", *grantors[1:])
