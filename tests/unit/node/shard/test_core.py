"""The shard's core without sockets: which requests reach the directory, and how often."""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

import pytest

from tests.unit.node.core_world import WITH_N2, CoreWorld
from tests.unit.node.shard_world import CLIENT, key, put
from tiercluster.cluster.protocol.messages import (
    CLIENT_ID_BYTES,
    Counter,
    DeletePrefix,
    Get,
    Incr,
    Kind,
    MapUpdate,
    Pong,
    Propose,
    Refusal,
    Reply,
    Request,
    Status,
    Store,
    Subscribe,
)
from tiercluster.node.common.messages import ConsensusReport, ServingChanged, StopServing
from tiercluster.node.peers.membership.serving_lease import ELECTION_S
from tiercluster.node.shard import pending_admin, retries
from tiercluster.node.shard.events import PeerReplied, Requested, TurnBegan, TurnEnded
from tiercluster.node.shard.retries import RequestDedup, SavedAnswer
from tiercluster.tiermap import Member, TierMap, decode_delta, decode_map, patch
from tiercluster.tiermap.types import ClusterStop


def store(value: bytes) -> Store:
    return put(key("k"), value)


def test_a_subscriber_gets_the_changes_of_the_map() -> None:
    world = CoreWorld()
    subscribe = Request(Kind.SUBSCRIBE, 5, 0, 0, CLIENT, False, Subscribe(0))
    world.step(Requested(b"c", subscribe))
    snapshot = world.replies[b"c", 5].fields
    newer = replace(WITH_N2, version=3, digest="d3")
    world.use(newer)
    pushed = world.replies[b"c", 0].fields
    assert isinstance(snapshot, MapUpdate)
    assert isinstance(pushed, MapUpdate)
    assert patch(decode_map(snapshot.data), decode_delta(pushed.data)) == newer


@pytest.mark.parametrize(("ring_version", "pinged"), [(2, []), (3, [9])])
def test_only_a_new_ring_is_confirmed_to_the_peers_at_once(
    ring_version: int, pinged: list[int]
) -> None:
    world = CoreWorld()
    world.flush()
    with mock.patch.object(world, "send_peer") as send:
        for version in range(3, 10):
            world.use(replace(WITH_N2, version=version, ring_version=ring_version))
        world.step(TurnEnded(False))
    assert [c.args[3] for c in send.call_args_list if c.args[1] is Kind.PEER_PING] == pinged


def test_the_timers_that_are_due_after_a_long_turn_run_in_the_next() -> None:
    world, pinged = CoreWorld(), []
    world.flush()
    world.now += 1
    for is_long in (True, False):
        assert world.core.next_turn_at <= world.now
        with mock.patch.object(world, "send_peer") as send:
            world.step(TurnEnded(False, is_long))
        pinged.append(send.called)
    assert pinged == [False, True]


def test_a_copy_that_arrives_after_its_retry_was_refused_is_not_applied() -> None:
    """The first copy hangs in a connection that the client has given up. Its retry comes by a new
    one while the node has no lease and is refused, so the client stores under a new id and
    succeeds; another client stores a newer value. Then the old connection's packets arrive."""
    world = CoreWorld()
    world.pass_by(1.0)  # no lease
    refused = world.ask(7, store(b"1"), b"1", retry=True)
    assert refused.status is Status.RETRY
    world.granted()
    assert world.ask(8, store(b"1"), b"1").status is Status.OK
    assert world.ask(1, store(b"2"), b"2", client=b"another-").status is Status.OK
    late = world.ask(7, store(b"1"), b"1", connection=b"old")
    assert late.status is Status.RETRY
    assert world.value("k") == b"2"


def test_a_retry_that_arrives_after_the_first_copy_was_refused_is_not_applied() -> None:
    """The refusal is slow on its way, so the client asks again under the same id. Then the refusal
    arrives, and the client counts under a new id: the retry must not have counted, too."""
    world = CoreWorld()
    counting = Incr(key("k"), 1, 0, None)
    world.pass_by(1.0)  # no lease
    assert world.ask(7, counting).status is Status.RETRY
    world.granted()
    assert world.ask(7, counting, retry=True).status is Status.RETRY
    counted = world.ask(8, counting)
    assert isinstance(counted.fields, Counter)
    assert counted.fields.value == 1


def test_an_answer_to_a_ping_that_was_never_sent_gives_no_lease_without_an_end() -> None:
    world = CoreWorld()
    pong = Pong("n2", "x", int(world.now * 1000) + 3_600_000, 2, "", 400)
    world.step(PeerReplied("n2", Reply(Kind.PEER_PING, 0, 2, 0, Status.OK, pong)))
    assert world.ask(7, store(b"1"), b"1").status is Status.OK
    world.pass_by(1.0)
    assert world.ask(8, store(b"1"), b"1").status is Status.RETRY


def test_a_node_stopped_in_the_middle_of_a_turn_answers_nothing_until_it_has_a_lease() -> None:
    """The signal comes between the start of a turn and its requests: the first of those after it
    must not be answered from this node's old data, since the others may have voted it out."""
    world = CoreWorld()
    assert world.ask(1, store(b"1"), b"1").status is Status.OK
    world.step(TurnBegan(world.now))
    world.now += 5.0
    assert world.ask(2, Get((key("k"),), False)).status is Status.RETRY
    for _ in range(20):
        world.pass_by(0.1)
    assert world.ask(3, Get((key("k"),), False)).status is Status.FENCED
    world.granted()
    assert world.ask(4, Get((key("k"),), False)).status is Status.OK


def test_a_request_that_was_refused_once_may_still_come_again_under_another_id() -> None:
    world = CoreWorld()
    world.pass_by(1.0)
    assert world.ask(7, store(b"1"), b"1").status is Status.RETRY
    world.granted()
    assert world.ask(8, store(b"1"), b"1").status is Status.OK
    assert world.ask(8, store(b"1"), b"1", retry=True).status is Status.OK
    assert len(CLIENT) == CLIENT_ID_BYTES


def world_with(answers: RequestDedup) -> CoreWorld:
    with mock.patch.object(retries, "RequestDedup", return_value=answers):
        return CoreWorld()


@pytest.mark.parametrize("has_lease", [True, False])
def test_of_a_write_that_may_be_forgotten_no_retry_is_told_that_it_was_refused(
    has_lease: bool,
) -> None:
    """It was counted and its answer was lost. Told that it was refused, the client would count once
    more, under a new id."""
    world = world_with(RequestDedup(limit=1))
    counting = Incr(key("k"), 1, 0, None)
    assert world.ask(7, counting).status is Status.OK
    assert world.ask(1, store(b"2"), b"2", client=b"another-").status is Status.OK
    if not has_lease:
        world.pass_by(1.0)
    for _ in range(2):
        assert world.ask(7, counting, retry=True).status is Status.UNKNOWN_OUTCOME


def test_a_clear_by_an_old_map_learns_of_the_members_that_came_since() -> None:
    """A client that clears asks every member of its map. The refusal tells it about the others."""
    world = CoreWorld()
    fields = DeletePrefix(b"\0", 0)
    assert world.ask(1, fields, version=1).status is Status.STALE_MAP
    assert world.ask(2, fields, version=2).status is Status.OK


def test_admin_requests_that_were_lost_on_the_way_leave_room_for_others() -> None:
    """The control worker's inbox was full, so that no answer will come."""
    world = CoreWorld()
    request = Request(Kind.PROPOSE, 0, 2, 0, CLIENT, False, Propose(b"x"))
    for rid in range(1, pending_admin.MAX_ADMIN_REQUESTS + 2):
        world.step(Requested(b"new", replace(request, rid=rid)))
    assert [r.status for r in world.replies.values()] == [Status.SHED]
    world.pass_by(pending_admin.ADMIN_TIMEOUT_S)
    world.replies.clear()
    world.step(Requested(b"new", request))
    assert not world.replies


def test_that_this_process_refused_a_write_does_not_answer_a_retry_that_names_it() -> None:
    """Another process may have applied it; if none reported that, it is applied here."""
    world = CoreWorld()
    world.pass_by(1.0)  # no lease
    assert world.ask(7, store(b"1"), b"1", retry=True).status is Status.RETRY
    world.granted()
    again = Request(Kind.STORE, 8, world.map.version, 200_000, CLIENT, False, store(b"1"), b"1")
    world.step(Requested(b"new", replace(again, prior=7, began_ms=101_000)))
    assert world.replies[b"new", 8].status is Status.OK
    assert world.value("k") == b"1"


def test_that_the_keys_had_moved_is_said_once() -> None:
    """A clear that was answered so asks the same node on, for the keys that it has now."""
    answers = RequestDedup()
    world = world_with(answers)
    answers.begin(CLIENT, 7, 200.0, world.now)
    answers.finish(CLIENT, 7, SavedAnswer(Status.MOVED, Refusal("moved")))
    clear = DeletePrefix(b"\0", 0)
    again = Request(Kind.DELETE_PREFIX, 8, world.map.version, 200_000, CLIENT, False, clear, b"")
    world.step(Requested(b"new", replace(again, prior=7)))
    assert world.replies[b"new", 8].status is Status.OK


def test_a_node_in_a_minority_tells_its_subscribers() -> None:
    n3 = Member("n3", "a:3", incarnation="y")
    three = replace(WITH_N2, version=3, ring_version=3, members=(*WITH_N2.members, n3), replicas=2)
    world, said = CoreWorld(three), []
    for rid in range(1, 14):
        world.step(Requested(b"c", Request(Kind.SUBSCRIBE, rid, 0, 0, CLIENT, False, Subscribe(0))))
        update = world.replies[b"c", rid].fields
        assert isinstance(update, MapUpdate)
        said.append(update.has_lost_quorum)
        world.pass_by(0.1)
    assert (said[0], said[-1]) == (False, True)


@pytest.mark.parametrize("is_stopping", [True, False], ids=["stopping", "started alone"])
def test_a_stopped_cluster_lacks_its_quorum_only_at_the_next_start(is_stopping: bool) -> None:
    world = CoreWorld(replace(WITH_N2, stop=ClusterStop(since=WITH_N2.version)))
    if is_stopping:
        world.step(StopServing(5.0))
    world.step(ConsensusReport(None, False, True, ""))
    for _ in range(round(ELECTION_S * 20)):
        world.pass_by(0.1)
    world.step(Requested(b"c", Request(Kind.SUBSCRIBE, 1, 0, 0, CLIENT, False, Subscribe(0))))
    update = world.replies[b"c", 1].fields
    assert isinstance(update, MapUpdate)
    assert update.has_lost_quorum is not is_stopping


def test_a_voter_that_is_not_in_the_map_reports_whom_it_waits_for() -> None:
    world = CoreWorld(TierMap())
    said = [report.reason for report in world.reports if isinstance(report, ServingChanged)]
    assert said == ["waiting for the other voters: n2"]


def test_clients_are_told_when_the_map_has_long_been_unable_to_change() -> None:
    world = CoreWorld()
    world.step(Requested(b"c", Request(Kind.SUBSCRIBE, 1, 0, 0, CLIENT, False, Subscribe(0))))

    def pushed_after(has_quorum: bool, seconds: float) -> bool | None:
        world.step(ConsensusReport(None, has_quorum, True, ""))
        for _ in range(round(seconds * 10)):
            world.pass_by(0.1)
            world.granted()
        push = world.replies.pop((b"c", 0), None)
        return push.fields.has_lost_quorum if push and isinstance(push.fields, MapUpdate) else None

    assert pushed_after(False, ELECTION_S / 2) is None
    assert pushed_after(False, ELECTION_S) is True
    assert world.ask(2, Get((key("k"),), False)).status is Status.OK
    assert pushed_after(True, 0.3) is False
