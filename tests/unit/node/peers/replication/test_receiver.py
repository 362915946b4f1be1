"""Which replicated writes a node accepts, and which it refuses."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pytest

from tests.unit.node.engine_maps import apply_to_slots, apply_to_tiers
from tests.unit.node.fake_cold import FakeCold, value_in
from tests.unit.node.maps import map_of
from tests.unit.node.shard_world import CLIENT, drain, handle, key, settings
from tiercluster.cluster.protocol.messages import (
    IDEMPOTENCY_KEY_BYTES,
    QUERY_SEQ,
    Ack,
    Confirmed,
    Counter,
    Flags,
    Kind,
    OpKind,
    Refusal,
    Replicate,
    Request,
    StartBackfill,
    Stored,
)
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.effects import Origin, ToPeer
from tiercluster.node.peers.replication.backfill_requests import REQUEST_AGAIN_S, REQUEST_SOON_S
from tiercluster.node.shard.engine import ShardEngine
from tiercluster.node.store.changes import COUNTED
from tiercluster.node.store.entries.entry_store import REPLICA_EXPIRY_GRACE_S
from tiercluster.tiermap import Health, MapState, Member, NodeState, Tier, TierMap

N1, N2, N4 = (Member(f"n{i}", "a:1", incarnation=f"i{i}", since_version=1) for i in (1, 2, 4))
N3 = Member("n3", "a:1", incarnation="boot#1", since_version=1)


ALL = map_of(1, N1, N2, N3, N4)
OWNER_DOWN = map_of(2, replace(N1, state=NodeState.DOWN, since_version=2), N2, N3, N4)


class ReceiverUnderTest:
    """The shard of n3. Messages of n1 are made by hand."""

    def __init__(self, tier_map: TierMap = ALL) -> None:
        self.now = 100.0
        self.shard = ShardEngine(replace(settings(), id="n3"), "boot")
        self.use(tier_map)

    def use(self, tier_map: TierMap) -> None:
        self.map = tier_map
        me = tier_map.member("n3")
        assert me is not None
        apply_to_tiers(self.shard, MapState(tier_map), self.now)
        apply_to_slots(self.shard, me.incarnation, True, self.now)
        self.asked()

    def key_of(self, *kept_by: str, number: int = 0) -> bytes:
        names = [key(f"k{i}") for i in range(3000)]
        return [
            k for k in names if self.shard.replica_state.holders_by_slot[slot_of(k)] == kept_by
        ][number]

    def take(
        self,
        seq: int,
        keys: Sequence[bytes] = (),
        value: bytes = b"v",
        kind: OpKind = OpKind.PUT,
        version: int | None = None,
        **fields: object,
    ) -> Confirmed:
        size = 0 if kind is not OpKind.PUT else len(value)
        count = len(keys)
        message = Replicate(
            node="n1",
            incarnation="i1",
            to="boot#1",
            epoch=1,
            seq=seq,
            kinds=bytes([kind] * count),
            keys=tuple(keys),
            versions=(seq,) * count,
            sizes=(size,) * count,
            flags=bytes(count),
            ttls=(None,) * count,
            idempotency_keys=b"",
            sent_ms=0,
        )
        message = replace(message, **fields)  # type: ignore[arg-type]
        version = self.map.version if version is None else version
        body = value * count if size else b""
        request = Request(Kind.REPLICATE, 1, version, 0, CLIENT, False, message, body)
        answered = handle(self.shard, request, Origin(b"", 1, Kind.REPLICATE), self.now)
        assert answered is not None
        assert isinstance(answered[1], Confirmed)
        return answered[1]

    def value(self, name: bytes) -> bytes | None:
        return value_in(self.shard, FakeCold(), name, self.now)

    def asked(self) -> list[StartBackfill]:
        effects = drain(self.shard, self.now)
        return [
            e.fields
            for e in effects
            if isinstance(e, ToPeer) and isinstance(e.fields, StartBackfill)
        ]

    def tick(self, seconds: float) -> list[StartBackfill]:
        self.now += seconds
        self.shard.jobs.tick(self.now)
        return self.asked()


# --- in order, once -------------------------------------------------------------------------------


def test_messages_are_applied_in_order_and_once() -> None:
    world = ReceiverUnderTest()
    name = world.key_of("n1", "n3")
    assert world.take(2, [name], b"2") == Confirmed(
        "boot#1", 1, 0, "messages before this one are missing"
    )
    assert world.take(1, [name], b"1").applied == 1
    assert world.take(2, [name], b"2").applied == 2
    assert world.take(1, [name], b"1") == Confirmed("boot#1", 1, 2, "")
    assert world.value(name) == b"2"


def test_a_query_is_told_how_far_the_stream_is_applied() -> None:
    world = ReceiverUnderTest()
    assert world.take(QUERY_SEQ, [], b"") == Confirmed("boot#1", 1, 0, "", is_of_query=True)
    world.take(1, [world.key_of("n1", "n3")], b"1")
    assert world.take(QUERY_SEQ, [], b"") == Confirmed("boot#1", 1, 1, "", is_of_query=True)


def test_puts_drops_and_touches_are_applied() -> None:
    world = ReceiverUnderTest()
    a, b = world.key_of("n1", "n3"), world.key_of("n1", "n3", number=1)
    world.take(1, [a, b])
    world.take(2, [a], kind=OpKind.DROP)
    assert (world.value(a), world.value(b)) == (None, b"v")
    world.take(3, [b], kind=OpKind.TOUCH, versions=(1,), ttls=(1.0,))
    world.now += 1.1
    assert world.value(b) is None
    world.tick(REPLICA_EXPIRY_GRACE_S / 2)
    world.take(4, [b], kind=OpKind.TOUCH, versions=(1,))  # the owner took it in time
    assert world.value(b) == b"v"


def test_a_clear_removes_only_the_entries_of_its_owner() -> None:
    world = ReceiverUnderTest()
    mine, theirs = world.key_of("n1", "n3"), world.key_of("n3", "n1")
    world.take(1, [mine])
    assert world.shard.store.hot_index.get(mine, slot_of(mine)) is not None
    world.take(2, prefix=b"\0k", cleared=(slot_of(mine),), cleared_version=2)
    assert world.value(mine) is None
    world.take(3, [mine])
    world.take(4, prefix=b"\0other", cleared=(slot_of(mine),), cleared_version=4)
    assert world.value(mine) == b"v"
    assert theirs != mine


def test_without_memory_a_copy_goes_to_the_disk() -> None:
    world = ReceiverUnderTest()
    name = world.key_of("n1", "n3")
    world.take(1, [name], b"old")
    tiers = tuple(
        replace(t, health=Health.DOWN, since_version=2) if t.tier is not Tier.COLD else t
        for t in N3.tiers
    )
    world.use(map_of(2, N1, N2, replace(N3, tiers=tiers), N4))
    assert world.take(2, [name], b"new").applied == 2
    world.use(map_of(3, N1, N2, replace(N3, since_version=1), N4))
    assert world.value(name) == b"new"


# --- refused --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "fields", [{"incarnation": "i0"}, {"to": "boot#0"}, {"to": ""}, {"node": "n9"}]
)
def test_a_message_of_another_incarnation_is_refused(fields: dict[str, object]) -> None:
    world = ReceiverUnderTest()
    name = world.key_of("n1", "n3")
    answer = world.take(1, [name], **fields)
    assert (answer.applied, bool(answer.why)) == (0, True)
    assert world.value(name) is None


def test_a_message_from_a_newer_map_waits_until_that_is_applied() -> None:
    world = ReceiverUnderTest()
    assert world.take(1, [world.key_of("n1", "n3")], version=2).applied == 0
    world.use(map_of(2, N1, N2, N3, N4))
    assert world.take(1, [world.key_of("n1", "n3")], version=2).applied == 1


def test_a_message_from_before_the_keys_moved_away_and_back_is_refused() -> None:
    """It was in flight all along. n2 owned the key in between and overwrote it."""
    world = ReceiverUnderTest(map_of(1, N1, N2, N3, N4, replicas=3))
    name = world.key_of("n1", "n2", "n3")
    world.take(1, [name], b"first")
    out = tuple(replace(t, health=Health.DOWN, since_version=2) for t in N1.tiers)
    world.use(map_of(2, replace(N1, tiers=out), N2, N3, N4, replicas=3))
    assert world.take(1, [name], b"newer", node="n2", incarnation="i2").applied == 1
    world.use(map_of(3, replace(N1, backfilling=True), N2, N3, N4, replicas=3))
    world.use(map_of(4, N1, N2, N3, N4, replicas=3))
    assert world.take(2, [name], b"late", version=1).applied == 1
    assert world.value(name) != b"late"
    assert world.take(2, [name], b"now").applied == 2
    assert world.value(name) == b"now"


def test_a_message_from_before_a_gap_is_refused_after_it() -> None:
    """n2 replicated the slot in between instead, and the owner's writes of that time did not come
    here."""
    world = ReceiverUnderTest(map_of(1, N1, replace(N2, state=NodeState.DOWN), N3, N4))
    name = next(
        k
        for k in (world.key_of("n1", "n3", number=i) for i in range(99))
        if ReceiverUnderTest(ALL).shard.replica_state.holders_by_slot[slot_of(k)] == ("n1", "n2")
    )
    world.use(replace(ALL, version=2, ring_version=2))
    world.use(map_of(3, N1, replace(N2, state=NodeState.DOWN, since_version=3), N3, N4))
    assert world.take(1, [name], b"old", version=1).applied == 0
    assert world.value(name) is None


def test_a_new_stream_ends_the_older_one() -> None:
    world = ReceiverUnderTest()
    name = world.key_of("n1", "n3")
    world.take(1, [name], epoch=2)
    answer = world.take(1, [name], b"old", epoch=1)
    assert (answer.epoch, answer.applied, bool(answer.why)) == (1, 0, True)
    assert world.value(name) == b"v"


# --- when the owner goes --------------------------------------------------------------------------


def test_a_replica_serves_its_entries_when_the_owner_goes() -> None:
    world = ReceiverUnderTest()
    name = world.key_of("n1", "n3")
    world.take(1, [name])
    world.use(OWNER_DOWN)
    assert world.shard.replica_state.owner_of(slot_of(name)) == "n3"
    assert world.value(name) == b"v"
    assert world.take(2, [name], b"late", version=1).applied == 0
    assert world.value(name) == b"v"


def idempotency_key_of(rid: int, left_ms: int = 500, counts: bool = False) -> bytes:
    first = rid | (COUNTED << 56 if counts else 0)
    return CLIENT + first.to_bytes(8, "big") + left_ms.to_bytes(4, "big")


def test_the_names_of_writes_are_remembered_with_their_answers() -> None:
    world = ReceiverUnderTest()
    name = world.key_of("n1", "n3")
    world.take(1, [name], idempotency_keys=idempotency_key_of(7))
    world.take(2, [name], b"5", idempotency_keys=idempotency_key_of(8, counts=True))
    world.take(3, [name], kind=OpKind.DROP, flags=b"\1", idempotency_keys=idempotency_key_of(9))
    world.take(4, [name], idempotency_keys=bytes(IDEMPOTENCY_KEY_BYTES))
    found = drain(world.shard, world.now)
    assert [(r.client, r.rid, r.left_s) for r in found] == [(CLIENT, i, 0.5) for i in (7, 8, 9)]
    assert [r.fields for r in found] == [
        Stored((1,)),
        Counter(True, True, 5, 2),
        Flags((True,)),
    ]
    assert drain(world.shard, world.now) == []


@pytest.mark.parametrize("value", [b"", b"x", b"9" * 5000, b"99999999999999999999", b"1_0", b" 1"])
def test_an_incr_with_an_invalid_value_is_stored_but_not_remembered(value: bytes) -> None:
    world = ReceiverUnderTest()
    name = world.key_of("n1", "n3")
    assert (
        world.take(1, [name], value, idempotency_keys=idempotency_key_of(8, counts=True)).applied
        == 1
    )
    assert drain(world.shard, world.now) == []
    assert world.value(name) == value


# --- missing entries ------------------------------------------------------------------------------


def test_owners_are_asked_for_incomplete_slots_until_they_have_sent_them() -> None:
    world = ReceiverUnderTest()
    replica_state = world.shard.replica_state
    wanted = replica_state.slots_to_backfill_by_owner()
    is_backfilling = world.tick(0.0)
    assert {s for f in is_backfilling for s in f.slots} == {
        s for slots in wanted.values() for s in slots
    }
    assert {f.to for f in is_backfilling} == {"i1", "i2", "i4"}
    assert world.tick(REQUEST_SOON_S * 0.9) == []
    assert world.tick(REQUEST_SOON_S * 0.2)
    world.take(1, backfilled=tuple(wanted["n1"]), loss_number=is_backfilling[0].loss_number)
    world.tick(REQUEST_SOON_S)
    assert world.tick(REQUEST_AGAIN_S * 0.9) == []  # something comes
    assert {f.to for f in world.tick(REQUEST_AGAIN_S * 0.2)} == {"i2", "i4"}


def request_backfill(world: ReceiverUnderTest, *slots: int, **fields: object) -> object:
    asked = replace(StartBackfill("n1", "i1", "boot#1", slots), **fields)  # type: ignore[arg-type]
    request = Request(Kind.BACKFILL, 1, world.map.version, 0, CLIENT, False, asked)
    answered = handle(world.shard, request, Origin(b"", 1, Kind.BACKFILL), world.now)
    assert answered is not None
    return answered[1]


def test_only_replicas_are_sent_the_entries() -> None:
    world = ReceiverUnderTest()
    mine = slot_of(world.key_of("n3", "n1"))
    others = [slot_of(world.key_of("n3", "n2")), slot_of(world.key_of("n1", "n3")), -1, 99999]
    assert isinstance(request_backfill(world, *others), Ack)
    assert dict(world.shard.counters())["slots_being_backfilled"] == 0
    assert isinstance(request_backfill(world, mine, mine), Ack)
    assert dict(world.shard.counters())["slots_being_backfilled"] == 1


@pytest.mark.parametrize("fields", [{"to": "boot#0"}, {"incarnation": "i0"}, {"node": "n9"}])
def test_a_backfill_of_another_incarnation_is_refused(fields: dict[str, object]) -> None:
    world = ReceiverUnderTest()
    mine = slot_of(world.key_of("n3", "n1"))
    assert isinstance(request_backfill(world, mine, **fields), Refusal)


@pytest.mark.parametrize(("sent_ms", "expires"), [(97_000, 102.0), (0, 105.0), (999_000, 105.0)])
def test_a_ttl_counts_from_the_sending_of_a_delayed_message(sent_ms: int, expires: float) -> None:
    world = ReceiverUnderTest()
    name = world.key_of("n1", "n3")
    world.take(1, [name], ttls=(5.0,), sent_ms=sent_ms)
    world.now = expires - 0.01
    assert world.value(name) == b"v"
    world.now = expires + 0.01
    assert world.value(name) is None


def test_a_value_that_expired_on_its_way_still_replaces_the_old_one() -> None:
    world = ReceiverUnderTest()
    name = world.key_of("n1", "n3")
    world.take(1, [name])
    world.take(2, [name], ttls=(1.0,), sent_ms=97_000)
    assert world.value(name) is None
