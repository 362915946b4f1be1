"""What a cap of the shard drops is counted."""

from __future__ import annotations

from functools import partial
from unittest.mock import Mock

import pytest

from tests.unit.node.core_world import ALONE, CLIENT, CoreWorld
from tests.unit.node.shard_world import key
from tiercluster.cluster.protocol.messages import (
    Fields,
    Incr,
    Kind,
    Request,
    Subscribe,
)
from tiercluster.node.common.effects import ToClient
from tiercluster.node.common.messages import ShardStats
from tiercluster.node.shard import retries, subscribers
from tiercluster.node.shard.events import NotSent, Requested
from tiercluster.node.shard.retries import RequestDedup


@pytest.fixture
def world() -> CoreWorld:
    return CoreWorld(ALONE, peers=())


def send(world: CoreWorld, kind: Kind, fields: Fields, client: bytes = CLIENT) -> None:
    world.step(Requested(client, Request(kind, 1, world.map.version, 0, client, False, fields)))


def counted(world: CoreWorld, name: str) -> int:
    world.pass_by(1.5)
    stats = [report for report in world.reports if isinstance(report, ShardStats)]
    return dict(stats[-1].counters).get(name, 0)


def test_a_subscriber_beyond_the_limit_is_counted(world: CoreWorld) -> None:
    for number in range(subscribers.MAX_SUBSCRIPTIONS + 1):
        send(world, Kind.SUBSCRIBE, Subscribe(0), b"%08d" % number)
    assert counted(world, "subscribers_refused") == 1


def test_a_write_that_is_forgotten_early_is_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "RequestDedup", partial(RequestDedup, limit=1))
    world = CoreWorld(ALONE, peers=())
    for rid in range(3):
        world.ask(rid, Incr(key("k"), 1, 0, None), deadline=world.now + 5)
    assert counted(world, "writes_forgotten") == 2


def test_a_push_that_finds_no_room_is_counted(world: CoreWorld) -> None:
    world.step(NotSent(ToClient(b"c", Mock(kind=Kind.MAP_PUSH))))
    assert counted(world, "pushes_dropped") == 1
