"""The serving lease: when a node may answer, and how it treats silence."""

import pytest

from tiercluster.node.peers.membership.serving_lease import LeaseState, ServingLease, grants_needed
from tiercluster.node.settings import DetectorSettings
from tiercluster.tiermap.types import half_of

SETTINGS = DetectorSettings()
LEASE_S = SETTINGS.lease_s


def use(lease: ServingLease, version: int, others: tuple[str, ...], now: float) -> None:
    """A map in which this node and ``others`` are the grantors."""
    lease.use_map(version, others, grants_needed(len(others) + 1, True), now)


def lease_of(*others: str) -> ServingLease:
    lease = ServingLease(SETTINGS)
    use(lease, 1, others, 0.0)
    return lease


def granted(at: float) -> ServingLease:
    """By n2, not by n3, to a ping that was sent then."""
    lease = lease_of("n2", "n3")
    lease.pong("n2", at, LEASE_S, 1, at, trusted=True)
    return lease


@pytest.mark.parametrize("is_grantor", [False, True])
@pytest.mark.parametrize("grantors", range(1, 8))
def test_a_node_needs_just_so_many_grants_that_the_rest_cannot_vote_it_out(grantors, is_grantor):
    rest = grantors - is_grantor - grants_needed(grantors, is_grantor)
    assert rest == half_of(grantors) - 1


def test_a_lone_node_holds_its_lease_for_ever():
    assert lease_of().state(1e9) is LeaseState.HELD


def test_the_lease_runs_from_the_sending_of_the_ping_not_from_the_answer():
    lease = lease_of("n2", "n3")
    lease.pong("n2", sent_at=10.0, lease_s=LEASE_S, version=1, now=10.3, trusted=True)
    assert lease.state(10.39) is LeaseState.HELD
    assert lease.state(10.41) is LeaseState.WAITING


def test_a_refused_grant_does_not_extend_the_lease():
    lease = granted(10.0)
    lease.pong("n2", 10.3, 0.0, 1, 10.3, trusted=True)
    assert lease.state(10.5) is LeaseState.WAITING


def test_a_grant_from_a_peer_that_this_node_reported_does_not_count():
    lease = lease_of("n2", "n3")
    lease.pong("n2", 10.0, LEASE_S, 1, 10.0, trusted=False)
    assert lease.state(10.1) is not LeaseState.HELD


def test_a_grant_under_a_newer_map_counts_only_once_that_map_is_applied():
    lease = lease_of("n2", "n3")
    lease.pong("n2", 10.0, LEASE_S, 2, 10.0, trusted=True)
    assert lease.state(10.1) is LeaseState.WAITING
    use(lease, 2, ("n2", "n3"), 10.0)
    assert lease.state(10.1) is LeaseState.HELD


def test_a_newcomer_in_the_map_has_granted_nothing():
    lease = lease_of()
    assert lease.state(50.0) is LeaseState.HELD
    use(lease, 2, ("n2",), 50.0)
    assert lease.state(50.0) is LeaseState.WAITING
    assert lease.state(50.41) is LeaseState.MINORITY


def test_with_four_other_grantors_the_second_newest_grant_counts():
    lease = lease_of("a", "b", "c", "d")
    for node, sent_at in (("a", 1.0), ("b", 2.0), ("c", 3.0)):
        lease.pong(node, sent_at, LEASE_S, 1, sent_at, trusted=True)
    assert lease.held_until == pytest.approx(2.0 + SETTINGS.lease_s)


def test_silence_of_all_peers_is_a_minority_only_after_the_grace():
    lease = granted(10.0)
    assert lease.state(10.79) is LeaseState.WAITING
    assert lease.state(10.81) is LeaseState.MINORITY


def test_a_node_too_busy_to_ask_does_not_believe_in_a_minority():
    """One turn takes a second, in which it reads no answer and sends no ping."""
    lease = granted(10.0)
    lease.pinged(10.0)
    assert lease.state(11.0) is LeaseState.WAITING
    lease.pinged(11.0)
    assert lease.state(11.2) is LeaseState.WAITING
    lease.pinged(11.2)
    assert lease.state(11.45) is LeaseState.MINORITY


def test_peers_that_answer_but_refuse_are_no_minority():
    lease = lease_of("n2", "n3")
    lease.pong("n2", 20.0, 0.0, 1, 20.0, trusted=True)
    assert lease.state(20.5) is LeaseState.WAITING


def test_a_minority_that_hears_of_a_newer_map_waits_for_it():
    lease = lease_of("n2", "n3")
    lease.pong("n2", 10.0, 0.0, 7, 10.0, trusted=True)
    assert lease.state(60.0) is LeaseState.WAITING
    use(lease, 7, ("n2", "n3"), 60.0)
    assert lease.state(60.0) is LeaseState.MINORITY


def test_the_only_member_of_a_cluster_of_three_voters_holds_no_lease():
    lease = ServingLease(SETTINGS)
    lease.use_map(1, (), grants_needed(3, True), 5.0)
    assert lease.state(5.0) is LeaseState.WAITING
    assert lease.state(5.0 + SETTINGS.quorum_grace_s) is LeaseState.MINORITY


def test_grants_of_two_of_five_voters_make_no_majority_with_one_of_them():
    lease = ServingLease(SETTINGS)
    lease.use_map(1, ("n2",), grants_needed(5, True), 5.0)
    lease.pong("n2", 5.0, LEASE_S, 1, 5.0, trusted=True)
    assert lease.state(5.0) is not LeaseState.HELD
    lease.use_map(2, ("n2", "n3"), grants_needed(5, True), 5.0)
    lease.pong("n3", 5.0, LEASE_S, 2, 5.0, trusted=True)
    assert lease.state(5.0) is LeaseState.HELD


def test_a_non_voter_needs_a_majority_of_the_voters():
    lease = ServingLease(SETTINGS)
    lease.use_map(1, ("n1",), grants_needed(1, False), 5.0)
    lease.pong("f2", 5.0, LEASE_S, 1, 5.0, trusted=True)
    assert lease.state(5.0) is not LeaseState.HELD
    lease.pong("n1", 5.0, LEASE_S, 1, 5.0, trusted=True)
    assert lease.state(5.0) is LeaseState.HELD


# --- with the map on etcd -----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("up", "out", "grants", "with_etcd", "without"),
    [
        (2, 0, 1, True, False),  # the other node may already have removed this one
        (2, 0, 2, True, True),
        (1, 1, 1, True, True),
        (0, 2, 0, False, False),  # those that are out may be back, unheard of
        (0, 0, 0, True, False),
        (4, 0, 3, True, False),
        (2, 2, 2, True, True),
        (1, 3, 1, False, False),
    ],
)
def test_a_node_cut_off_from_etcd_needs_grants_from_all_others(
    up: int, out: int, grants: int, with_etcd: bool, without: bool
) -> None:
    names = [f"m{i}" for i in range(up + out)]
    lease = ServingLease(SETTINGS)
    lease.use_map(1, names[:up], grants_needed(up + out + 1, True), 0.0, is_on_etcd=True)
    for name in names[:grants]:
        lease.pong(name, 10.0, LEASE_S, 1, 10.0, trusted=True)
    lease.use_quorum(True, 0.0)
    assert (lease.state(10.1) is LeaseState.HELD) is with_etcd
    lease.use_quorum(False, 0.0)
    assert (lease.state(10.1) is LeaseState.HELD) is without


@pytest.mark.parametrize("arrives_late", [False, True])
@pytest.mark.parametrize("under", [1, 2, 3])
def test_grants_from_before_a_members_restart_are_void(under: int, arrives_late: bool) -> None:
    lease = lease_of("n2", "n3")
    if not arrives_late:
        lease.pong("n2", 10.0, 8 * LEASE_S, under, 10.0, trusted=True)
    lease.joined("n2", 3)
    use(lease, 3, ("n2", "n3"), 10.1)
    if arrives_late:
        lease.pong("n2", 10.0, 8 * LEASE_S, under, 10.2, trusted=True)
    assert (lease.state(10.3) is LeaseState.HELD) is (under == 3)
