"""The core only returns effects, and learns of each one that the shell could not send."""

from __future__ import annotations

from unittest.mock import Mock, patch

import pytest

from tests.unit.node.core_world import ALONE, CoreWorld
from tests.unit.node.replicas_world import ShardWithReplicas, key_of
from tests.unit.node.shard_world import CLIENT, put
from tiercluster.cluster.protocol.messages import Get, Hello, Kind, Replicate, Request
from tiercluster.node.common.effects import ToClient, ToCold
from tiercluster.node.common.messages import Withhold
from tiercluster.node.peers.replication.stream import REFUSED_PAUSE_S
from tiercluster.node.shard.events import Event, NotSent, Requested, Started, TurnEnded
from tiercluster.node.shard.outbound import drive

HELLO = Requested(b"c", Request(Kind.HELLO, 7, 0, 0, CLIENT, False, Hello()))


def test_a_step_returns_each_effect_once() -> None:
    world = ShardWithReplicas()
    [effect] = world.core.step(HELLO, world.now)
    assert isinstance(effect, ToClient)
    assert (effect.identity, effect.reply.rid) == (b"c", 7)
    assert world.core.step(TurnEnded(False), world.now) == []


def test_only_a_request_that_leaves_work_behind_needs_the_end_of_its_turn() -> None:
    alone, name = CoreWorld(ALONE, peers=()), key_of("n1", "n2")
    alone.flush()
    alone.ask(1, put(name), b"v")
    assert (alone.ask(2, Get((name,))).body, alone.core.has_work) == (b"v", False)
    replicated = ShardWithReplicas()
    replicated.begin(1, put(name), b"v")
    assert replicated.core.has_work


def test_the_effects_of_a_failure_follow_all_earlier_ones() -> None:
    core, outbound = Mock(), Mock()
    refused = ToCold(Mock())
    core.step.side_effect = [[refused, ToClient(b"1", Mock())], [ToClient(b"2", Mock())]]
    outbound.tell_cold.return_value = False
    drive(core, outbound, Started(), 0.0)
    core.step.assert_called_with(NotSent(refused), 0.0)
    assert [call.args[0] for call in outbound.reply.call_args_list] == [b"1", b"2"]


@pytest.mark.parametrize(
    ("event", "full", "counter"),
    [
        (HELLO, "reply", "answers_dropped"),
        (Started(), "tell_cold", "cold_shed"),
        (Withhold(frozenset(), True), "tell_control", "reports_dropped"),
    ],
)
def test_a_dropped_message_is_counted(event: Event, full: str, counter: str) -> None:
    world = ShardWithReplicas()
    with patch.object(world, full, return_value=False):
        world.step(event)
    assert world.core.reports.counters == {counter: 1}


def test_a_write_that_the_link_refused_is_sent_again_without_waiting_for_a_timeout() -> None:
    world = ShardWithReplicas()
    world.begin(1, put(key_of("n1", "n2")), b"v")
    with patch.object(world, "send_peer", return_value=False):
        world.flush()
    world.pass_by(REFUSED_PAUSE_S * 1.1)
    assert [node for node, sent in world.sent if isinstance(sent, Replicate)] == ["n2"]


def test_a_write_carries_the_time_on_its_replicas_clock() -> None:
    world = ShardWithReplicas()  # whose peers' clocks showed 0 at the last ping
    world.now += 0.25
    world.begin(1, put(key_of("n1", "n2")), b"v")
    world.flush()
    assert [sent.sent_ms for _, sent in world.sent if isinstance(sent, Replicate)] == [250]
