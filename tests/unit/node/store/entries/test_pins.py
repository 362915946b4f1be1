"""The entries that hot pins against eviction: claims, leases, manifests and the tokens of tags."""

from __future__ import annotations

import pytest

from tests.unit.node.shard_world import ShardUnderTest, counter, key, noise, settings
from tiercluster.cluster.protocol.messages import Get, Inspect, Kind, Mode, Store
from tiercluster.cluster.protocol.routing import SLOTS, slot_of
from tiercluster.node.common.tier_index import GONE, HOT
from tiercluster.node.settings import MiB
from tiercluster.node.store.entries.tiering import MAX_CLAIMED_DIVISOR
from tiercluster.node.store.tiers.eviction import VALUE_PIN_QUEUE, WORK_PIN_QUEUE, S3Fifo
from tiercluster.operations.parts import lease_key
from tiercluster.values.encodings import ENVELOPE, RAW
from tiercluster.values.envelopes import NO_METADATA, TOKEN_BYTES, encode_claim, in_envelope
from tiercluster.values.keys import Space

from .pinned_values import A_MANIFEST, TOO_MANY

CLAIM = encode_claim(1)
PINNED = {
    "claim": (key("claim"), ENVELOPE, CLAIM),
    "lease": (lease_key(bytes(16), b"\0k"), RAW, b""),
    "manifest": (key("manifest"), ENVELOPE, A_MANIFEST),
    "token": (Space(b"shop").tags().encode_key("t"), RAW, bytes(TOKEN_BYTES)),
}


@pytest.fixture
def world() -> ShardUnderTest:
    return ShardUnderTest(settings(cold=MiB), is_alone=True)


def put(world: ShardUnderTest, encoded_key: bytes, flags: int, value: bytes) -> None:
    world.ask(Store(int(Mode.SET), (encoded_key,), (len(value),), bytes((flags,)), (None,)), value)


def place(world: ShardUnderTest, encoded_key: bytes) -> int:
    return world.shard.store.tier_of(encoded_key, slot_of(encoded_key), world.now)


def flood(world: ShardUnderTest, count: int = 130, *, is_read: bool = False) -> None:
    """By default, more than all tiers hold. Only entries that are read turn all of hot over."""
    first = counter(world, "stored")
    for number in range(first, first + count):
        world.store(number, noise(number))
        if is_read:
            world.get(number)


def claim(world: ShardUnderTest, name: str) -> int:
    return world.store(name, CLAIM, Mode.ADD, ENVELOPE)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("is_owner", [True, False])
def test_a_flood_evicts_no_pinned_entry(world: ShardUnderTest, is_owner: bool) -> None:
    world.shard.store.owned = bytes((is_owner,)) * SLOTS
    for entry in PINNED.values():
        put(world, *entry)
    world.store("sealed", in_envelope(b"", RAW, NO_METADATA), flags=ENVELOPE)
    world.store("alike", CLAIM, flags=RAW)
    flood(world)
    assert [place(world, pinned) for pinned, _, _ in PINNED.values()] == [HOT] * len(PINNED)
    assert world.place("sealed") is world.place("alike") is None


@pytest.mark.slow_after_first
@pytest.mark.parametrize(("later", "tier"), [(80, "cold"), (50, "warm"), (0, "hot")])
def test_an_entry_that_serves_as_a_claim_stays_until_it_is_replaced(
    world: ShardUnderTest, later: int, tier: str
) -> None:
    version = world.store("result", b"old")
    flood(world, later)
    assert world.place("result") == tier
    assert not claim(world, "result")
    flood(world, is_read=True)
    assert world.get("result") == b"old"
    assert world.store("result", b"new", Mode.CAS, version=version)
    flood(world, is_read=True)
    assert world.place("result") != "hot"


@pytest.mark.slow
def test_neither_a_plain_add_nor_the_claim_of_a_bulky_entry_pins_it(world: ShardUnderTest) -> None:
    world.store("small", b"old")
    world.store("bulky", bytes(MiB // MAX_CLAIMED_DIVISOR + 1))
    assert not world.store("small", b"new", Mode.ADD)
    assert not claim(world, "bulky")
    flood(world)
    assert world.place("small") is world.place("bulky") is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("many", "other"), [(CLAIM, A_MANIFEST), (A_MANIFEST, CLAIM)], ids=["claims", "manifests"]
)
def test_beyond_their_share_the_oldest_of_a_kind_go(
    world: ShardUnderTest, many: bytes, other: bytes
) -> None:
    world.store("other", other, flags=ENVELOPE)
    for number in range(TOO_MANY):
        world.store(f"p{number}", many, flags=ENVELOPE)
    flood(world)
    kept = [world.place(f"p{number}") == "hot" for number in range(TOO_MANY)]
    assert kept == sorted(kept)
    assert TOO_MANY * 0.75 < sum(kept) < TOO_MANY
    assert world.place("other") == "hot"


@pytest.mark.slow
@pytest.mark.parametrize("has_room", [True, False])
@pytest.mark.parametrize("read", [Get, Inspect])
def test_a_manifest_below_hot_returns_when_it_is_asked_for(
    world: ShardUnderTest, read: type[Get | Inspect], has_room: bool
) -> None:
    for number in range(0 if has_room else TOO_MANY):
        world.store(f"p{number}", A_MANIFEST, flags=ENVELOPE)
    flood(world, 50)
    store, name = world.shard.store, key("manifest")
    put(world, *PINNED["manifest"])
    entry = store.hot_index.get(name, slot_of(name))
    assert entry
    store.forget(name, slot_of(name))
    store.packed.add(entry.record, slot_of(name), entry.expires)
    world.send(read((name,)), kind=Kind[read.__name__.upper()])
    assert place(world, name) != GONE
    assert (place(world, name) == HOT) == has_room


def test_a_drain_finds_the_pinned_entries_too() -> None:
    policy = S3Fifo()
    policy.add(b"plain", 100)
    policy.pin(policy.add(b"claim", 1), WORK_PIN_QUEUE)
    policy.pin(policy.add(b"manifest", 1), VALUE_PIN_QUEUE)
    assert list(policy.hottest_first()) == [b"claim", b"manifest", b"plain"]
    for _ in range(3):
        policy.remove(policy.victim())
    assert policy.size_bytes == policy.pinned_bytes(WORK_PIN_QUEUE) == len(policy.pinned) == 0


@pytest.mark.slow
def test_the_claims_of_a_batch_are_pinned(world: ShardUnderTest) -> None:
    world.store("old", b"old")
    world.store("bulky", bytes(MiB // MAX_CLAIMED_DIVISOR + 1))
    keys, flags = tuple(map(key, ("new", "newer", "old", "bulky"))), bytes((ENVELOPE,)) * 4
    world.ask(Store(int(Mode.ADD), keys, (len(CLAIM),) * 4, flags, (None,)), CLAIM * 4)
    flood(world)
    assert [place(world, pinned) for pinned in keys] == [HOT, HOT, HOT, GONE]
