"""An observer confirms a map only when no earlier owner can serve on its grant."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tiercluster.node.map_view import MapView
from tiercluster.node.membership.grants import ETCD_BLIND_S, Grants
from tiercluster.node.settings import DetectorSettings
from tiercluster.tiermap import STOPPED, MapState, Member, NodeState, TierMap
from tiercluster.tiermap.types import REMOVED_BY_FORCE

N1, N2, N3 = (Member(f"n{i}", f"10.0.0.{i}:1", "r:1", incarnation=f"n{i}#1") for i in (1, 2, 3))
FOLLOWER = Member("n4", "10.0.0.4:1", incarnation="n4#1")
DOWN = replace(FOLLOWER, state=NodeState.DOWN)


class Observer:
    """The process of n1, which starts at time 0. Each map has a new ring."""

    def __init__(self) -> None:
        self.view = MapView("n1", "n1")
        self.grants = Grants(DetectorSettings(), self.view, 0.0)

    def use(self, now: float, *members: Member, heard: str = "n2 n3") -> None:
        version = self.view.version + 1
        self.view.advance(MapState(TierMap("c", version, version, members)), now)
        self.grants.use_map(now)
        for member in members:
            if member.id in heard:
                self.grants.heard(member.id, member.incarnation, version, now)

    def confirms(self, now: float) -> bool:
        self.grants.tick(now)
        self.grants.begins_to_confirm()
        return self.grants.confirms


def granting(member: Member = FOLLOWER) -> Observer:
    """The member has a lease until time 13."""
    observer = Observer()
    observer.use(0.0, N1, N2, N3, member, heard="n2 n3 n4")
    assert observer.confirms(0.0)
    observer.grants.granted(member, 13.0)
    return observer


def test_a_member_that_is_up_must_apply_the_map_even_if_its_lease_is_over() -> None:
    observer = granting()
    observer.use(20.0, N1, N2, N3, FOLLOWER)
    assert (observer.confirms(99.0), observer.grants.awaited) == (False, ["n4"])
    observer.grants.heard("n4", "n4#1", 2, 99.0)
    assert observer.confirms(99.0)


def test_a_members_newer_map_counts_only_once_the_observer_has_it() -> None:
    observer = granting()
    observer.use(10.0, N1, N2, N3, FOLLOWER)
    observer.grants.heard("n4", "n4#1", 3, 10.0)
    assert not observer.confirms(10.0)
    observer.use(10.0, N1, N2, N3, FOLLOWER)
    assert observer.confirms(10.0)


@pytest.mark.parametrize(
    ("address", "after", "may_serve"),
    [
        (FOLLOWER.address, DOWN, True),
        (FOLLOWER.address, replace(FOLLOWER, state=NodeState.LEFT), True),
        (FOLLOWER.address, replace(DOWN, reason=STOPPED), False),
        (FOLLOWER.address, replace(FOLLOWER, incarnation="next#1"), False),
        ("10.0.0.9:1", replace(FOLLOWER, incarnation="next#1"), True),
        ("n4.cache:1", replace(FOLLOWER, address="n4.cache:1", incarnation="next#1"), True),
    ],
    ids=["voted out", "removed", "stopped", "restarted", "moved", "restarted behind a name"],
)
def test_the_lease_of_a_process_that_is_out_is_waited_out_unless_it_surely_serves_no_more(
    address: str, after: Member, may_serve: bool
) -> None:
    observer = granting(replace(FOLLOWER, address=address))
    observer.use(10.0, N1, N2, N3, after, heard="n2 n3" + " n4" * (after.process == "next"))
    assert observer.confirms(12.9) is not may_serve
    assert observer.confirms(13.1)


def test_a_member_that_is_out_and_has_that_map_is_not_waited_for() -> None:
    observer = granting()
    observer.use(10.0, N1, N2, N3, DOWN, heard="n2 n3 n4")
    assert observer.confirms(10.0)


def test_a_new_process_doubts_a_member_until_it_hears_of_it_or_any_lease_has_ended() -> None:
    observer = Observer()
    observer.use(0.0, N1, N2, N3, FOLLOWER)
    assert not observer.grants.is_doubted("n2", 1.0)
    assert observer.grants.is_doubted("n4", ETCD_BLIND_S - 0.1)
    assert not observer.grants.is_doubted("n4", ETCD_BLIND_S)
    observer.use(2.0, N1, N2, N3, DOWN)
    assert not observer.confirms(ETCD_BLIND_S - 0.1)
    assert observer.confirms(ETCD_BLIND_S)


def test_after_a_change_of_the_observers_each_member_is_doubted_again() -> None:
    observer = granting()
    observer.use(20.0, N1, N2, replace(N3, raft=""), FOLLOWER)
    observer.grants.heard("n4", "n4#1", 1, 20.0)
    assert observer.grants.is_doubted("n4", 19.9 + ETCD_BLIND_S)


@pytest.mark.parametrize(
    ("after", "changed_at", "waits"),
    [
        (replace(FOLLOWER, state=NodeState.LEFT), 11.0, True),
        (replace(FOLLOWER, address="10.0.0.9:1", incarnation="next#1"), 11.0, True),
        (replace(FOLLOWER, state=NodeState.LEFT), 10.0 + ETCD_BLIND_S, False),
        (DOWN, 11.0, False),
    ],
    ids=["removed", "replaced", "removed long ago", "voted out"],
)
def test_a_process_ousted_just_before_the_observers_change_may_have_the_grants_of_others(
    after: Member, changed_at: float, waits: bool
) -> None:
    observer = Observer()
    observer.use(0.0, N1, N2, N3, FOLLOWER, heard="n2 n3 n4")
    heard = "n2 n3" + " n4" * (after.process == "next")
    observer.use(10.0, N1, N2, N3, after, heard=heard)
    observer.use(changed_at, N1, N2, replace(N3, raft=""), after, heard=heard)
    assert observer.confirms(changed_at + ETCD_BLIND_S - 0.1) is not waits
    assert observer.confirms(changed_at + ETCD_BLIND_S)


@pytest.mark.parametrize(("reason", "waits"), [("removed", False), (REMOVED_BY_FORCE, True)])
def test_a_new_process_waits_only_for_members_that_were_removed_while_they_served(
    reason: str, waits: bool
) -> None:
    observer = Observer()
    observer.use(1.0, N1, N2, N3, replace(FOLLOWER, state=NodeState.LEFT, reason=reason))
    assert observer.confirms(1.0) is not waits


@pytest.mark.parametrize(("address", "waits"), [(N1.address, False), ("10.0.0.9:1", True)])
def test_a_process_waits_for_its_predecessors_lease_unless_that_is_surely_dead(
    address: str, waits: bool
) -> None:
    observer = Observer()
    observer.use(0.0, replace(N1, address=address, incarnation="old#1"), N2, N3)
    observer.use(9.0, N1, N2, N3)
    assert observer.confirms(9.1) is not waits


def test_a_node_that_is_no_observer_confirms_nothing() -> None:
    observer = Observer()
    observer.use(0.0, replace(N1, raft=""), N2, N3)
    assert not observer.confirms(99.0)
