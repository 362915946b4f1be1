"""Whom a member without a vote pings: the grantors, and others only while it waits for them."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from tests.unit.node.core_world import PROCESS_ID, CoreWorld
from tiercluster.cluster.protocol.messages import (
    CLIENT_ID_BYTES,
    NO_CLIENT,
    Fields,
    Kind,
    Peek,
    Ping,
    Pong,
    Reply,
    Request,
    Status,
    Subscribe,
)
from tiercluster.node.common.messages import HandOver, PingReceived, ShardTurn
from tiercluster.node.peers.membership.heartbeats import MAX_AWAITED_PER_BEAT
from tiercluster.node.shard.events import PeerReplied, Requested
from tiercluster.tiermap import Member, TierMap

VOTERS = ("v1", "v2", "v3")


class NonVoter(CoreWorld):
    """n1 among three voters and so many other non-voters. All but ``silent`` answer its pings."""

    def __init__(self, non_voters: int) -> None:
        self.pings: list[tuple[str, Ping]] = []
        self.silent: set[str] = set()
        self.lease_ms = 400
        members = [Member(f"f{i:03}", "a:1", incarnation="x") for i in range(non_voters)]
        members.append(Member("n1", "a:1", incarnation=f"{PROCESS_ID}#1"))
        members += [Member(node, "a:1", "r:1", incarnation="x") for node in VOTERS]
        super().__init__(TierMap("c", 1, 1, tuple(members), "digest"), peers=())
        self.run(1.5)

    def send_peer(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes
    ) -> bool:
        if isinstance(fields, Ping):
            self.pings.append((node, fields))
        return True

    def run(self, seconds: float) -> list[tuple[str, Ping]]:
        """Returns the pings sent meanwhile."""
        sent = []
        for _ in range(round(seconds * 10)):
            self.pass_by(0.1001)
            pings, self.pings = self.pings, []
            sent += pings
            for node, ping in pings:
                if node not in self.silent:
                    lease_ms = self.lease_ms * (node in VOTERS)
                    pong = Pong(node, "x", ping.sent_ms, 1, "digest", lease_ms)
                    self.step(PeerReplied(node, Reply(Kind.PEER_PING, 0, 1, 0, Status.OK, pong)))
        return sent

    def requested(self, kind: Kind, fields: Fields) -> Reply:
        self.step(Requested(b"peer", Request(kind, 1, 1, 0, bytes(CLIENT_ID_BYTES), False, fields)))
        return self.replies[b"peer", 1]


@pytest.mark.parametrize("non_voters", [10, 40])
def test_an_idle_member_sends_as_many_pings_in_a_cluster_of_any_size(non_voters: int) -> None:
    counts = Counter(node for node, _ in NonVoter(non_voters).run(4.0))
    assert all(20 <= counts.pop(node) <= 21 for node in VOTERS)
    assert list(counts.values()) == [1] * 4


@pytest.mark.parametrize(("client", "is_quiet"), [(NO_CLIENT, True), (b"client-1", False)])
def test_only_the_requests_of_clients_keep_up_the_pace(client: bytes, is_quiet: bool) -> None:
    world = NonVoter(1)
    pings = []
    for rid in range(8):
        world.step(Requested(b"c", Request.plain(Kind.PEEK, rid, client, Peek((b"\0k",)), 1)))
        pings = [node for node, _ in world.run(1.0) if node == "v1"]
    assert len(pings) == (5 if is_quiet else 10)


def test_a_member_that_has_missed_its_turn_is_pinged_until_it_answers() -> None:
    world = NonVoter(1)
    world.silent = {"f000"}
    world.run(2.0)
    assert [r for r in world.reports if isinstance(r, ShardTurn)][-1].unreachable == {"f000"}
    world.silent = set()
    world.run(0.2)
    assert not [r for r in world.reports if isinstance(r, ShardTurn)][-1].unreachable


def test_long_grants_show_a_busy_host_on_which_a_silent_member_is_pinged_rarely() -> None:
    world = NonVoter(1)
    world.lease_ms = 4 * 400
    world.run(2.0)
    world.silent = {"f000"}
    assert 2 <= sum(node == "f000" for node, _ in world.run(2.0)) <= 6
    assert [r for r in world.reports if isinstance(r, ShardTurn)][-1].timeout_multiplier == 4.0


def test_a_member_that_stops_asks_all_others_a_few_at_a_time() -> None:
    world = NonVoter(40)
    world.step(HandOver())
    beats = [{node for node, ping in world.run(0.1) if ping.wants_ping_back} for _ in range(4)]
    assert (max(map(len, beats)), len(set().union(*beats))) == (MAX_AWAITED_PER_BEAT, 43)


def test_a_member_pings_back_when_it_is_asked_and_grants_nothing() -> None:
    world = NonVoter(10)
    reply = world.requested(
        Kind.PEER_PING, Ping("f003", "x", 0, 1, "digest", False, wants_ping_back=True)
    )
    assert [(node, ping.wants_ping_back) for node, ping in world.pings] == [("f003", False)]
    assert isinstance(reply.fields, Pong)
    assert (reply.fields.lease_ms, reply.fields.withholds_confirmation) == (0, True)


def test_that_a_member_is_fully_synced_is_believed_only_while_this_one_asks() -> None:
    world, ping = NonVoter(10), Ping("f003", "x", 0, 1, "digest", False, fully_synced=True)
    world.requested(Kind.PEER_PING, ping)
    world.step(HandOver())
    world.requested(Kind.PEER_PING, ping)
    assert [r.fully_synced for r in world.reports if isinstance(r, PingReceived)] == [False, True]


def test_a_subscriber_that_has_the_map_is_not_sent_it_again() -> None:
    world, renewal = NonVoter(10), Subscribe(1, True, "digest")
    asked = renewal, replace(renewal, digest="a rival's"), replace(renewal, digest="")
    sent = [world.requested(Kind.SUBSCRIBE, node).fields for node in asked]
    assert [bool(getattr(update, "data", None)) for update in sent] == [False, True, True]
