"""A grantor confirms a map only when no earlier owner can serve on its grant."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tiercluster.node.common.map_view import MapView
from tiercluster.node.peers.membership.grants import ETCD_LOSS_DETECTION_S, Grants
from tiercluster.node.settings import DetectorSettings
from tiercluster.tiermap import MapState, Member, NodeState, ReasonCode, TierMap

N1, N2, N3 = (Member(f"n{i}", f"10.0.0.{i}:1", "r:1", incarnation=f"n{i}#1") for i in (1, 2, 3))
NON_VOTER = Member("n4", "10.0.0.4:1", incarnation="n4#1")
DOWN = replace(NON_VOTER, state=NodeState.DOWN)


class Grantor:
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
                self.grants.note_applied_map(member.id, member.incarnation, version, now)

    def confirms(self, now: float) -> bool:
        self.grants.tick(now)
        self.grants.confirm_if_safe()
        return self.grants.is_map_confirmed


def granting(member: Member = NON_VOTER) -> Grantor:
    """The member has a lease until time 13."""
    grantor = Grantor()
    grantor.use(0.0, N1, N2, N3, member, heard="n2 n3 n4")
    assert grantor.confirms(0.0)
    grantor.grants.record_grant(member, 13.0)
    return grantor


def test_a_member_that_is_up_must_apply_the_map_even_if_its_lease_is_over() -> None:
    grantor = granting()
    grantor.use(20.0, N1, N2, N3, NON_VOTER)
    assert (grantor.confirms(99.0), grantor.grants.awaited_members) == (False, ["n4"])
    grantor.grants.note_applied_map("n4", "n4#1", 2, 99.0)
    assert grantor.confirms(99.0)


def test_a_members_newer_map_counts_only_once_the_grantor_has_it() -> None:
    grantor = granting()
    grantor.use(10.0, N1, N2, N3, NON_VOTER)
    grantor.grants.note_applied_map("n4", "n4#1", 3, 10.0)
    assert not grantor.confirms(10.0)
    grantor.use(10.0, N1, N2, N3, NON_VOTER)
    assert grantor.confirms(10.0)


@pytest.mark.parametrize(
    ("address", "after", "may_serve"),
    [
        (NON_VOTER.address, DOWN, True),
        (NON_VOTER.address, replace(NON_VOTER, state=NodeState.LEFT), True),
        (NON_VOTER.address, replace(DOWN, reason_code=ReasonCode.STOPPED), False),
        (NON_VOTER.address, replace(NON_VOTER, incarnation="next#1"), False),
        ("10.0.0.9:1", replace(NON_VOTER, incarnation="next#1"), True),
        ("n4.cache:1", replace(NON_VOTER, address="n4.cache:1", incarnation="next#1"), True),
    ],
    ids=["voted out", "removed", "stopped", "restarted", "moved", "restarted behind a name"],
)
def test_the_lease_of_a_process_that_is_out_is_waited_out_unless_it_surely_serves_no_more(
    address: str, after: Member, may_serve: bool
) -> None:
    grantor = granting(replace(NON_VOTER, address=address))
    grantor.use(10.0, N1, N2, N3, after, heard="n2 n3" + " n4" * (after.process == "next"))
    assert grantor.confirms(12.9) is not may_serve
    assert grantor.confirms(13.1)


def test_the_lease_of_a_member_that_has_vanished_from_the_map_is_waited_out() -> None:
    grantor = granting()
    grantor.use(10.0, N1, N2, N3)
    assert not grantor.confirms(12.9)
    assert grantor.confirms(13.1)


def test_a_member_that_is_out_and_has_that_map_is_not_waited_for() -> None:
    grantor = granting()
    grantor.use(10.0, N1, N2, N3, DOWN, heard="n2 n3 n4")
    assert grantor.confirms(10.0)


def test_a_new_process_doubts_a_member_until_it_hears_of_it_or_any_lease_has_ended() -> None:
    grantor = Grantor()
    grantor.use(0.0, N1, N2, N3, NON_VOTER)
    assert not grantor.grants.may_have_unknown_lease("n2", 1.0)
    assert grantor.grants.may_have_unknown_lease("n4", ETCD_LOSS_DETECTION_S - 0.1)
    assert not grantor.grants.may_have_unknown_lease("n4", ETCD_LOSS_DETECTION_S)
    grantor.use(2.0, N1, N2, N3, DOWN)
    assert not grantor.confirms(ETCD_LOSS_DETECTION_S - 0.1)
    assert grantor.confirms(ETCD_LOSS_DETECTION_S)


def test_after_a_change_of_the_grantors_each_member_is_doubted_again() -> None:
    grantor = granting()
    grantor.use(20.0, N1, N2, replace(N3, raft=""), NON_VOTER)
    grantor.grants.note_applied_map("n4", "n4#1", 1, 20.0)
    assert grantor.grants.may_have_unknown_lease("n4", 19.9 + ETCD_LOSS_DETECTION_S)


@pytest.mark.parametrize(
    ("after", "changed_at", "waits"),
    [
        (replace(NON_VOTER, state=NodeState.LEFT), 11.0, True),
        (replace(NON_VOTER, address="10.0.0.9:1", incarnation="next#1"), 11.0, True),
        (replace(NON_VOTER, state=NodeState.LEFT), 10.0 + ETCD_LOSS_DETECTION_S, False),
        (DOWN, 11.0, False),
    ],
    ids=["removed", "replaced", "removed long ago", "voted out"],
)
def test_a_process_ousted_just_before_the_grantors_change_may_have_the_grants_of_others(
    after: Member, changed_at: float, waits: bool
) -> None:
    grantor = Grantor()
    grantor.use(0.0, N1, N2, N3, NON_VOTER, heard="n2 n3 n4")
    heard = "n2 n3" + " n4" * (after.process == "next")
    grantor.use(10.0, N1, N2, N3, after, heard=heard)
    grantor.use(changed_at, N1, N2, replace(N3, raft=""), after, heard=heard)
    assert grantor.confirms(changed_at + ETCD_LOSS_DETECTION_S - 0.1) is not waits
    assert grantor.confirms(changed_at + ETCD_LOSS_DETECTION_S)


@pytest.mark.parametrize(
    ("code", "waits"), [(ReasonCode.REMOVED, False), (ReasonCode.REMOVED_BY_FORCE, True)]
)
def test_a_new_process_waits_only_for_members_that_were_removed_while_they_served(
    code: ReasonCode, waits: bool
) -> None:
    grantor = Grantor()
    grantor.use(1.0, N1, N2, N3, replace(NON_VOTER, state=NodeState.LEFT, reason_code=code))
    assert grantor.confirms(1.0) is not waits


@pytest.mark.parametrize(("address", "waits"), [(N1.address, False), ("10.0.0.9:1", True)])
def test_a_process_waits_for_its_predecessors_lease_unless_that_is_surely_dead(
    address: str, waits: bool
) -> None:
    grantor = Grantor()
    grantor.use(0.0, replace(N1, address=address, incarnation="old#1"), N2, N3)
    grantor.use(9.0, N1, N2, N3)
    assert grantor.confirms(9.1) is not waits


def test_a_node_that_is_no_grantor_confirms_nothing() -> None:
    grantor = Grantor()
    grantor.use(0.0, replace(N1, raft=""), N2, N3)
    assert not grantor.confirms(99.0)
