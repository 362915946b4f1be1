"""A turn of the shard's thread: its order and budgets, and what never reaches the core."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import replace
from unittest.mock import Mock

import pytest

from tests.harness.direct_node import APPLICATION
from tiercluster.cluster.protocol.messages import (
    ANY_MEMBER,
    CLIENT_ID_BYTES,
    Fields,
    Get,
    Kind,
    Probe,
    Recipient,
    Request,
    Status,
)
from tiercluster.node.access.backpressure import RECEIPT_BYTES, UnreadAnswers
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.messages import ShardOrder, StopServing
from tiercluster.node.memory_budget import AMPLE
from tiercluster.node.shard.backlog import BULK_KEYS, TURN_S
from tiercluster.node.shard.events import (
    Event,
    Intercepted,
    PeerReplied,
    Requested,
    TurnBegan,
    TurnEnded,
)
from tiercluster.node.shard.loop import CHORES_S, REPLY_TURN, REQUEST_TURN, UNREAD_POLL_S, ShardLoop
from tiercluster.tiermap import MapState, TierMap

BULK = Get((b"k",) * (BULK_KEYS + 1))


def request(kind: Kind = Kind.GET, fields: Fields | None = None, rid: int = 1) -> Request:
    return Request(kind, rid, 0, 0, bytes(CLIENT_ID_BYTES), False, fields or Get((b"k",)))


class LoopUnderTest:
    """A loop whose core only records its events; each takes ``step_s``."""

    def __init__(self) -> None:
        self.now, self.step_s = 100.0, 0.0
        self.events: list[Event] = []
        self.orders: list[ShardOrder] = []
        self.requests: deque[Request] = deque()
        self.chores = 0
        self.clogged = False
        self.core = Mock(next_turn_at=math.inf, has_work=False, view=MapView("n1", "t"))
        self.unread = UnreadAnswers({}, Mock())
        self.loop = ShardLoop(
            self.core, self._step, self, self.unread, lambda: self.now, lambda: 0.0
        )
        self.turn()

    def _step(self, event: Event, now: float) -> None:
        assert now == self.now
        self.events.append(event)
        self.now += self.step_s

    def worker_messages(self) -> list[ShardOrder]:
        orders, self.orders = self.orders, []
        return orders

    def serve_tcp(self, now: float) -> None:
        pass

    def do_chores(self, now: float) -> None:
        self.chores += 1

    def is_clogged(self, identity: bytes) -> bool:
        return self.clogged

    def _endless_replies(self) -> bool:
        self.loop.reply_received("n2", Mock())
        return True

    def _next_request(self) -> bool:
        self.loop.request_received(b"c", self.requests.popleft())
        return bool(self.requests)

    def turn(self, busy_peers: int = 0) -> list[type]:
        """The kinds of events that the core got."""
        self.events.clear()
        clients = self._next_request if self.requests else None
        self.loop.turn(bool(self.orders), [self._endless_replies] * busy_peers, clients)
        return list(map(type, self.events))


@pytest.fixture
def world() -> LoopUnderTest:
    return LoopUnderTest()


def test_orders_and_replies_come_before_requests_and_none_takes_the_whole_turn(
    world: LoopUnderTest,
) -> None:
    world.core.has_work, world.orders = True, [StopServing(0.0)]
    world.requests += [request()] * 2 * REQUEST_TURN
    replies, requests = [PeerReplied] * 2 * REPLY_TURN, [Requested] * REQUEST_TURN
    assert world.turn(busy_peers=2) == [TurnBegan, StopServing, *replies, *requests, TurnEnded]


@pytest.mark.parametrize(
    ("cluster_id", "to", "is_handled"),
    [
        ("ours", ("n1", "ours"), True),
        ("ours", ANY_MEMBER, True),
        ("", ("n1", "ours"), True),  # the node has no map yet
        ("ours", ("n2", "ours"), False),
        ("", ("n2", "ours"), False),
        ("ours", ("n1", "another cluster"), False),
    ],
)
def test_a_request_for_another_node_is_refused_before_the_core_sees_it(
    world: LoopUnderTest, cluster_id: str, to: Recipient, is_handled: bool
) -> None:
    world.core.view.advance(MapState(TierMap(cluster_id=cluster_id)), world.now)
    world.requests.append(replace(request(), to=to))
    assert world.turn() == [Requested if is_handled else Intercepted]
    refusals = [event.status for event in world.events if isinstance(event, Intercepted)]
    assert refusals == ([] if is_handled else [Status.MISDIRECTED])


def test_when_time_is_spent_each_source_still_gets_one_message(world: LoopUnderTest) -> None:
    world.step_s = 2 * TURN_S
    world.requests += [request()] * 2
    assert world.turn(busy_peers=2) == [PeerReplied, PeerReplied, Requested]


def test_the_timers_of_the_shell_do_not_depend_on_those_of_the_core(world: LoopUnderTest) -> None:
    """On a saturated shard the core's are due in mid-turn, never when a turn begins."""
    assert (world.turn(), world.chores) == ([], 1)
    world.now += CHORES_S
    assert (world.turn(), world.chores) == ([TurnBegan], 2)


def test_bulk_requests_wait_behind_small_ones_once_a_backlog_has_formed(
    world: LoopUnderTest,
) -> None:
    world.now += TURN_S  # the turn's time is spent
    world.loop.request_received(b"c", request(fields=BULK, rid=1))
    assert world.loop.pause_s(math.inf) == 0
    world.requests += [request(fields=BULK, rid=2), request(rid=3)]
    world.turn()
    assert [event.request.rid for event in world.events if type(event) is Requested] == [3, 1, 2]


def test_a_ping_does_not_wait_for_all_the_bulk_requests_before_it(world: LoopUnderTest) -> None:
    world.step_s = 4 * TURN_S
    world.requests += [request(Kind.GET, BULK, rid) for rid in range(1, 11)]
    world.requests.append(request(Kind.PEER_PING, rid=11))
    assert world.turn() == [Requested]
    world.turn()
    assert [event.request.rid for event in world.events if type(event) is Requested] == [11, 2]


def test_long_requests_and_due_timers_take_turns(world: LoopUnderTest) -> None:
    world.step_s, world.core.next_turn_at = 2 * TURN_S, 0.0
    world.requests += [request(Kind.GET, BULK, rid) for rid in (1, 2)]
    turns = [(Requested in world.turn(), world.events[-1]) for _ in range(3)]
    long, short = (True, TurnEnded(False, is_long=True)), (False, TurnEnded(False))
    assert turns == [long, short, long]


def test_a_read_waits_until_its_client_has_read_earlier_answers(world: LoopUnderTest) -> None:
    world.unread.sent(b"c", RECEIPT_BYTES, Mock(done=False), world.now)
    world.clogged = True
    world.requests.append(request())
    assert world.turn() == []
    assert world.loop.pause_s(math.inf) == UNREAD_POLL_S
    world.clogged = False
    assert world.turn() == [Requested]


def test_malformed_and_forbidden_requests_are_refused(world: LoopUnderTest) -> None:
    world.loop.frames_received(b"c", [b"nonsense"])
    world.loop.request_received(b"c", request(Kind.PROBE, Probe("cold")), APPLICATION)
    refusals = [event.status for event in world.events if type(event) is Intercepted]
    assert refusals == [Status.BAD_REQUEST, Status.FORBIDDEN]


def test_reads_from_the_disk_pause_while_unsent_answers_exceed_their_budget() -> None:
    world = LoopUnderTest()
    world.unread.add(1, AMPLE.answer_bytes + 1)
    world.turn()
    world.core.pause_disk_reads.assert_called_once_with(is_paused=True)

    world.unread.add(1, -world.unread.size_bytes)
    world.turn()
    world.core.pause_disk_reads.assert_called_with(is_paused=False)
