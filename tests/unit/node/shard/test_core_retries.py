"""The answer to a retry from a node other than the one that was asked first."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest

from tests.unit.node.maps import down, map_of
from tests.unit.node.replicas_world import (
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
from tests.unit.node.shard_world import CLIENT, key, put
from tiercluster.cluster.protocol.messages import (
    Confirmed,
    Counter,
    DeletePrefix,
    Fields,
    Get,
    Incr,
    Kind,
    Mode,
    Replicate,
    Reply,
    Request,
    Status,
    Stored,
    Values,
)
from tiercluster.cluster.protocol.routing import holders, slot_of
from tiercluster.node.common.tier_index import DIVERGENT, HOT
from tiercluster.node.peers.replication.replica_state import RETRY_PERIOD_S
from tiercluster.node.shard.events import PeerReplied, Requested
from tiercluster.tiermap import NodeState


def test_a_retry_of_a_held_write_waits_and_gets_the_same_answer() -> None:
    world = ShardWithReplicas()
    written = world.begin(1, put(key_of("n1", "n2")), b"v")
    world.begin(1, put(key_of("n1", "n2")), b"v", retry=True)
    assert written() is None
    world.confirm()
    first = written()
    world.replies.clear()
    again = world.begin(1, put(key_of("n1", "n2")), b"v", retry=True)()
    assert first is not None
    assert again is not None
    assert again.fields == first.fields


def test_a_held_write_is_also_answered_on_the_connection_of_its_retry() -> None:
    """The connection by which it came first may be gone: the retry must not wait for another."""
    world = ShardWithReplicas()
    fields = put(key_of("n1", "n2"))
    world.begin(1, fields, b"v")
    retry = Request(Kind.STORE, 1, 1, int((world.now + 5.0) * 1000), CLIENT, True, fields, b"v")
    world.step(Requested(b"by another", retry))
    assert (b"by another", 1) not in world.replies
    world.confirm()
    assert world.replies[b"by another", 1].fields == world.replies[b"me", 1].fields
    assert not world.core._requests._waiting_duplicates  # noqa: SLF001 - only in memory


def test_a_prefix_delete_that_was_answered_as_moved_succeeds_when_retried() -> None:
    """Its retry names the first request, and goes to the same node."""
    two = map_of(2, N1, N2, down(N3, 1))
    world = ShardWithReplicas(two)
    world.begin(9, put(key_of("n1", "n2")), b"v")
    world.confirm()
    cleared = world.begin(1, DeletePrefix(b"\0k", 0))
    assert cleared() is None
    world.use(map_of(3, N1, N2, replace(N3, incarnation="i3b", since_version=3)))
    assert status(cleared) is Status.MOVED
    world.granted()
    again = world.begin(2, DeletePrefix(b"\0k", 0), prior=1)
    world.confirm()
    assert status(again) is Status.OK


def test_after_a_key_left_and_came_back_a_set_is_retried_and_an_incr_is_unknown() -> None:
    """n1's own memory of the write says only that it had moved."""
    two = map_of(2, N1, N2, down(N3, 1))
    world = ShardWithReplicas(two)
    name = key_of("n3", "n1")
    written = world.begin(1, put(name), b"v")
    counted = world.begin(2, Incr(key_of("n3", "n1", 1), 1, 1, None))
    world.use(map_of(3, N1, N2, replace(N3, incarnation="i3b", since_version=3)))
    assert (status(written), status(counted)) == (Status.MOVED, Status.MOVED)
    back = replace(N3, incarnation="i3b", since_version=4, state=NodeState.DOWN)
    world.use(map_of(4, N1, N2, back))
    for _ in range(3):
        world.now += 0.6
        world.granted()
    again = world.begin(3, put(name), b"v", prior=1)
    world.confirm()
    assert status(again) is Status.OK
    once = world.begin(4, Incr(key_of("n3", "n1", 1), 1, 1, None), prior=2)
    world.confirm()
    assert status(once) is Status.UNKNOWN_OUTCOME


def told_by(
    world: ShardWithReplicas,
    node: str,
    seq: int,
    name: bytes,
    value: bytes,
    names: bytes = b"",
    version: int = 5,
) -> None:
    """An owner says that this is all of its slot."""
    message = Replicate(
        node,
        "i" + node[1:],
        "boot#1",
        1,
        seq,
        b"\0",
        (name,),
        (version,),
        (len(value),),
        b"\0",
        (None,),
        names,
        0,
        backfilled=(slot_of(name),),
    )
    asked = Request(Kind.REPLICATE, seq, world.map.version, 0, b"peer-xx-", False, message, value)
    world.step(Requested(node.encode(), asked))
    fields = world.replies[node.encode(), seq].fields
    assert isinstance(fields, Confirmed)
    assert (fields.applied, fields.why) == (seq, "")


@pytest.mark.parametrize("counts", [False, True])
def test_a_replicated_write_that_was_dropped_since_is_not_reported_as_done(
    counts: bool,
) -> None:
    """n1 backfills. n3 sends it a write that n2 misses, and dies. n2 then owns the key without that
    write, and backfills n1 with the older value. Finally n1 owns the key and is asked about the
    write."""
    newcomer = replace(N1, backfilling=True)
    first = map_of(1, newcomer, N2, N3)
    table = holders(first)
    names = (key(f"k{i}") for i in range(2000))
    name = next(k for k in names if table[slot_of(k)] == ("n3", "n2", "n1"))
    world = ShardWithReplicas(first)
    told_by(world, "n3", 1, name, b"5")
    told_by(world, "n3", 2, name, b"6", named(70, counts=counts), 7)
    world.use(map_of(2, newcomer, N2, down(N3, 2)))
    told_by(world, "n2", 1, name, b"5")
    world.use(map_of(3, N1, N2, down(N3, 2)))
    for _ in range(3):
        world.now += 0.6
        world.granted()
    asked: Fields = Incr(name, 1, 1, None) if counts else put(name, b"6")
    answer = world.begin(1, asked, b"" if counts else b"6", prior=70)
    world.confirm()
    read = world.get(2, name)
    world.confirm()
    found = read()
    assert found is not None
    if counts:
        assert (status(answer), found.body) == (Status.UNKNOWN_OUTCOME, b"5")
    else:
        assert (status(answer), found.body) == (Status.OK, b"6")


def test_the_next_owner_repeats_the_answer_of_a_replicated_write() -> None:
    world = ShardWithReplicas()
    counter, name = key_of("n3", "n1"), key_of("n3", "n1", 1)
    replicated(world, counter, b"5", named(70, counts=True))
    replicated(world, name, b"v", named(71), 2)
    taken_over(world)
    counted = world.begin(1, Incr(counter, 1, 1, None), prior=70)()
    assert counted is not None
    assert counted.fields == Counter(True, True, 5, 7)
    added = world.begin(2, put(name, mode=Mode.ADD), b"v", prior=71)()
    assert added is not None
    assert added.fields == Stored((7,))
    again = world.begin(1, Incr(counter, 1, 1, None), prior=70, retry=True)()
    assert again is not None
    assert again.fields == counted.fields


def test_a_retry_does_not_get_the_answer_of_another_verb() -> None:
    world, counter = ShardWithReplicas(), key_of("n3", "n1")
    replicated(world, counter, b"5", named(70))
    taken_over(world)
    assert status(world.begin(1, Incr(counter, 1, 1, None), prior=70)) is Status.UNKNOWN_OUTCOME


def test_a_repeated_answer_waits_until_the_other_replica_has_the_write() -> None:
    world, counter = ShardWithReplicas(map_of(1, N1, N2, N3, replicas=3)), key_of("n3", "n1")
    replicated(world, counter, b"5", named(70, counts=True), position=100)
    world.use(map_of(2, N1, N2, down(N3, 2), replicas=3))
    world.now += 0.1
    world.granted()
    answer = world.begin(1, Incr(counter, 1, 1, None), prior=70)
    assert answer() is None
    world.confirm()
    assert status(answer) is Status.OK


def test_an_unseen_incr_is_applied_by_a_node_that_has_long_held_the_slot() -> None:
    world = ShardWithReplicas()
    counter = key_of("n3", "n1")
    replicated(world, counter, b"5", b"")
    world.now += RETRY_PERIOD_S
    taken_over(world)
    counted = world.begin(1, Incr(counter, 1, 1, None), prior=70)
    world.confirm()
    reply = counted()
    assert reply is not None
    assert isinstance(reply.fields, Counter)
    assert reply.fields.value == 6


def test_an_unseen_incr_or_add_is_unknown_to_a_node_that_is_new_to_the_slot() -> None:
    world = ShardWithReplicas()
    counter, name = key_of("n3", "n1"), key_of("n3", "n1", 1)
    before = world.now - 0.01  # it had the owner's stream
    replicated(world, counter, b"5", b"")
    taken_over(world)
    incr = world.begin(1, Incr(counter, 1, 1, None), prior=70, began=before)
    add = world.begin(2, put(name, mode=Mode.ADD), b"v", prior=71, began=before)
    assert (status(incr), status(add)) == (Status.UNKNOWN_OUTCOME, Status.UNKNOWN_OUTCOME)
    plain = world.begin(3, put(name), b"v", prior=72)
    later = world.begin(4, Incr(counter, 1, 1, None), prior=73)
    world.confirm()
    assert (status(plain), status(later)) == (Status.OK, Status.OK)


def test_an_incr_sent_to_an_owner_that_lags_behind_the_map_is_not_applied_again() -> None:
    """n1 is out of sync with n3, which is removed by force. n3 and its replica have not got that
    map when the INCR is first sent, so they may have applied it
    (docs/design/replication.md#retries)."""
    n1, n4 = replace(N1, out_of_sync=("n3",)), replace(N2, id="n4", incarnation="i4")
    before, after = (
        map_of(1, n1, N2, N3, n4),
        map_of(2, n1, N2, replace(N3, state=NodeState.LEFT), n4),
    )
    moves = [*zip(holders(before), holders(after), strict=True)]
    names = (key(f"k{i}") for i in range(2000))
    counter = next(k for k in names if moves[slot_of(k)] == (("n3", "n2"), ("n1", "n2")))
    world = ShardWithReplicas(before)
    world.now += RETRY_PERIOD_S
    world.use(after)
    began = world.now + 0.01
    run_until_stable(world)
    again = world.begin(1, Incr(counter, 1, 1, None), prior=70, began=began)
    assert status(again) is Status.UNKNOWN_OUTCOME


def test_the_first_node_does_not_count_twice_in_slots_that_it_once_began_empty() -> None:
    """n3 sends an INCR to n2 alone, and dies. n2 passes it on without its name, and dies."""
    three = map_of(2, N1, N2, N3, replicas=3)
    table, names = holders(three), (key(f"k{i}") for i in range(2000))
    counter = next(k for k in names if table[slot_of(k)] == ("n3", "n2", "n1"))
    world = ShardWithReplicas(map_of(1, N1, replicas=3))
    world.use(three)
    told_by(world, "n3", 1, counter, b"5")
    world.now += RETRY_PERIOD_S
    began = world.now
    world.use(map_of(3, N1, N2, down(N3, 3), replicas=3))
    told_by(world, "n2", 1, counter, b"6", version=7)
    world.use(map_of(4, N1, down(N2, 4), replace(N3, backfilling=True), replicas=3))
    run_until_stable(world)
    again = world.begin(1, Incr(counter, 1, 1, None), prior=70, began=began)
    world.confirm()
    assert status(again) is Status.UNKNOWN_OUTCOME


class LosesOwner(ShardWithReplicas):
    """n1 has long replicated the keys of n3, together with n2, but is incomplete. n3 dies."""

    def __init__(self) -> None:
        self.tokens: list[int] = []
        super().__init__(map_of(1, N1, N2, N3, replicas=3))
        replicated(self, key_of("n3", "n1", 1), b"v", b"")
        self.now += RETRY_PERIOD_S
        self.began = self.now
        self.use(map_of(2, N1, N2, down(N3, 2), replicas=3))
        self.now += 0.1
        self.granted()

    def send_peer(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes
    ) -> bool:
        if kind is Kind.REPLICA_GET:
            self.tokens.append(rid)
        return super().send_peer(node, kind, rid, version, fields, body)

    def n2_answers(self, value: bytes, place: int, count: int = 1) -> None:
        sizes, places = (len(value),) * count, bytes([place]) * count
        values = Values(sizes, bytes(count), (7,) * count, (None,) * count, places)
        reply = Reply(Kind.REPLICA_GET, self.tokens.pop(), 2, 0, Status.OK, values, value * count)
        self.step(PeerReplied("n2", reply))
        self.confirm()


@pytest.mark.parametrize(
    ("place", "answer"), [(DIVERGENT, Status.UNKNOWN_OUTCOME), (HOT, Status.OK)]
)
def test_the_retry_of_an_incr_does_not_count_on_top_of_a_divergent_write(
    place: int, answer: Status
) -> None:
    world = LosesOwner()
    again = world.begin(1, Incr(key_of("n3", "n1"), 1, 1, None), prior=70, began=world.began)
    world.n2_answers(b"6", place)
    assert status(again) is answer


@pytest.mark.parametrize("counts", [False, True])
def test_a_retry_is_unknown_once_a_read_has_adopted_a_divergent_write(counts: bool) -> None:
    world, name = LosesOwner(), key_of("n3", "n1")
    read = world.get(1, name)
    world.n2_answers(b"6", DIVERGENT)
    assert status(read) is Status.OK
    asked: Fields = Incr(name, 1, 1, None) if counts else put(name, b"6")
    again = world.begin(2, asked, b"" if counts else b"6", prior=70, began=world.began)
    world.confirm()
    assert status(again) is Status.UNKNOWN_OUTCOME


@pytest.mark.slow
def test_thousands_of_divergent_writes_are_adopted_without_stalling_the_shard() -> None:
    """The yardstick is the time for as many values that are not divergent."""
    table = holders(map_of(1, N1, N2, N3, replicas=3))
    names = (key(f"o{number}") for number in range(40_000))
    divergent_writes = [name for name in names if table[slot_of(name)][:2] == ("n3", "n1")]

    def seconds_for(place: int) -> float:
        world, began = LosesOwner(), time.thread_time()
        for at in range(0, 5000, 1000):
            read = world.begin(at + 1, Get(tuple(divergent_writes[at : at + 1000])))
            world.n2_answers(b"6", place, 1000)
            assert status(read) is Status.OK
        return time.thread_time() - began

    assert seconds_for(DIVERGENT) < 8 * seconds_for(HOT)
