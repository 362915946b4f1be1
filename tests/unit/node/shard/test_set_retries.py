"""The retry of a SET brings no old value back, and fails only where the node cannot know."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.maps import down, map_of
from tests.unit.node.replicas_world import (
    EARLIER,
    LARGE,
    LATER,
    N1,
    N2,
    N3,
    ShardWithReplicas,
    key_of,
    named,
    replicated,
    run_until_stable,
    status,
    taken_over,
)
from tests.unit.node.shard_world import put
from tiercluster.cluster.protocol.messages import (
    IDEMPOTENCY_KEY_BYTES,
    Delete,
    Kind,
    Mode,
    Ping,
    Replicate,
    Request,
    Status,
    Store,
    Stored,
)
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.shard import retries
from tiercluster.node.shard.events import Event, PeerReplied, Requested
from tiercluster.node.store.changes import PER_KEY_RETRY_FLAG

ONE, OTHER = key_of("n3", "n1"), key_of("n3", "n1", 1)
BATCH = named(70 | PER_KEY_RETRY_FLAG << 56)


def batch(*keys: bytes) -> Store:
    return Store(int(Mode.SET), keys, (1,) * len(keys), bytes(len(keys)), (None,))


def read(world: ShardWithReplicas, *keys: bytes) -> list[bytes]:
    reads = [world.get(100 + index, key) for index, key in enumerate(keys)]
    world.confirm()
    return [reply.body for answer in reads if (reply := answer())]


def names_sent(world: ShardWithReplicas) -> list[bytes]:
    """Without the time that is left."""
    world.flush()
    names = b"".join(
        asked.idempotency_keys for _, asked in world.sent if isinstance(asked, Replicate)
    )
    return [
        names[at : at + IDEMPOTENCY_KEY_BYTES - 4]
        for at in range(0, len(names), IDEMPOTENCY_KEY_BYTES)
    ]


def test_a_batch_and_a_retry_go_to_the_replicas_under_the_first_id() -> None:
    world, keys = ShardWithReplicas(), [key_of("n1", "n2", number) for number in range(3)]
    world.begin(70, batch(*keys[:2]), b"AA")
    world.begin(71, put(keys[2]), b"A", prior=70)
    assert names_sent(world) == [BATCH[:-4]] * 3


@pytest.mark.parametrize("newer", [b"B", b""], ids=["set", "delete"])
def test_the_next_owner_stores_only_the_keys_of_a_batch_that_did_not_reach_it(newer: bytes) -> None:
    world = ShardWithReplicas()
    replicated(world, ONE, b"A", BATCH)
    taken_over(world)
    world.begin(1, put(ONE) if newer else Delete((ONE,)), newer)
    again = world.begin(2, batch(ONE, OTHER), b"AC", prior=70)
    assert read(world, ONE, OTHER) == [newer, b"C"]
    assert status(again) is Status.OK


def test_the_answer_has_all_keys_if_the_rest_waits_for_the_disk() -> None:
    world = ShardWithReplicas()
    replicated(world, ONE, b"A", BATCH)
    taken_over(world)
    world.begin(1, replace(batch(ONE, OTHER), sizes=(1, len(LARGE))), b"A" + LARGE, prior=70)
    world.written(*world.writes())
    world.confirm()
    stored = world.replies[b"me", 1].fields
    assert isinstance(stored, Stored)
    assert stored.versions[0] == 7 < stored.versions[1]


def test_a_retried_batch_with_a_duplicate_key_leaves_the_last_value() -> None:
    world = ShardWithReplicas()
    replicated(world, ONE, b"A", BATCH)
    taken_over(world)
    world.begin(1, batch(ONE, ONE), b"AC", prior=70)
    assert read(world, ONE) == [b"C"]


def test_the_key_that_stays_when_another_of_its_batch_moves_is_not_stored_again() -> None:
    world, stays = ShardWithReplicas(EARLIER), key_of("n1", "n3")
    first = world.begin(1, batch(key_of("n2", "n1"), stays), b"AA")
    world.use(LATER)
    assert status(first) is Status.MOVED
    world.begin(2, put(stays), b"B")
    again = world.begin(3, put(stays), b"A", prior=1)
    assert again() is None  # until the replica has it
    assert read(world, stays) == [b"B"]
    assert status(again) is Status.OK


@pytest.mark.parametrize("is_applied", [True, False], ids=["here", "elsewhere"])
def test_a_key_that_left_came_back_and_was_deleted_stays_deleted(is_applied: bool) -> None:
    world, name = ShardWithReplicas(EARLIER), key_of("n2", "n1")
    if is_applied:
        world.begin(1, put(name), b"A")
    world.now += 0.1
    world.use(LATER)
    world.use(map_of(3, N1, down(N2, 3), N3))
    run_until_stable(world)
    world.core.engine.replica_state.note_backfilled("n1", (slot_of(name),))  # n3 had nothing to add
    world.begin(2, Delete((name,)))
    again = world.begin(3, put(name), b"A", prior=1)
    assert read(world, name) == [b""]
    assert status(again) is Status.UNKNOWN_OUTCOME


class Unheard(ShardWithReplicas):
    """n3 answers no ping."""

    def step(self, event: Event) -> None:
        if not (isinstance(event, PeerReplied) and event.node == "n3"):
            super().step(event)

    def ping_from_n3(self, incarnation: str = "i3", version: int = 1) -> None:
        ping = Ping("n3", incarnation, 0, version, "", leaving=False)
        request = Request(Kind.PEER_PING, 0, version, 0, b"peer-n3-", retry=False, fields=ping)
        self.step(Requested(b"n3", request))

    def take_over(self) -> None:
        self.now += 0.1
        taken_over(self)
        self.now += 4  # n3 may have a lease that n1 does not know of
        run_until_stable(self)


@pytest.mark.parametrize("message", ["a write", "a ping"])
@pytest.mark.parametrize(
    ("began", "answer"), [(100.05, Status.UNKNOWN_OUTCOME), (100.15, Status.OK)]
)
def test_a_replica_vouches_for_the_time_since_its_owners_first_message(
    began: float, answer: Status, message: str
) -> None:
    world = Unheard()
    world.now += 0.1
    if message == "a write":
        replicated(world, ONE, b"B", b"")
    else:
        world.ping_from_n3()
    world.take_over()
    again = world.begin(1, put(ONE), b"A", prior=70, began=began)
    world.confirm()
    assert status(again) is answer


@pytest.mark.parametrize(("incarnation", "version"), [("i3", 0), ("i3", 2), ("earlier", 1)])
def test_a_ping_under_another_map_or_incarnation_vouches_for_nothing(
    incarnation: str, version: int
) -> None:
    world = Unheard()
    world.ping_from_n3(incarnation, version)
    world.now += 0.1
    world.take_over()
    assert status(world.begin(1, put(ONE), b"A", prior=70)) is Status.UNKNOWN_OUTCOME


@pytest.mark.parametrize("mode", [Mode.SET, Mode.ADD])
def test_the_first_write_to_an_owner_that_then_dies_is_applied_by_its_replica(mode: Mode) -> None:
    world = ShardWithReplicas()
    run_until_stable(world)
    began = world.now + 0.01
    world.now += 0.1
    taken_over(world)
    again = world.begin(1, replace(batch(ONE), mode=int(mode)), b"A", prior=70, began=began)
    assert read(world, ONE) == [b"A"]
    assert status(again) is Status.OK


def test_a_batch_that_was_forgotten_is_not_stored_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "MAX_SET_KEYS", 0)
    world = ShardWithReplicas()
    replicated(world, OTHER, b"v", b"")
    world.now += 0.1
    replicated(world, ONE, b"A", BATCH, 2)
    taken_over(world)
    assert status(world.begin(1, put(ONE), b"A", prior=70)) is Status.UNKNOWN_OUTCOME


def test_a_name_outlives_the_deadline_of_its_first_request() -> None:
    world = ShardWithReplicas()
    replicated(world, OTHER, b"v", b"")
    world.now += 0.01
    replicated(world, ONE, b"A", named(70)[:-4] + (1000).to_bytes(4), 2)
    taken_over(world)
    world.begin(1, put(ONE), b"B")
    world.confirm()
    for _ in range(12):
        world.now += 0.1
        world.granted()
    world.begin(2, put(ONE), b"A", prior=70, began=100.005)
    assert read(world, ONE) == [b"B"]
