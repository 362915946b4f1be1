"""The outcome of every verb in every state of every tier, written out.

A key holds ``5`` in the tier of the row (``all``: in hot) and then that tier (``all``: each of the
three) gets into the state of the column. A cell says what the verb answered and, after ``@``, where
the key's value is then. Whatever the cell, the tier then comes back with all its data, and the key
must read as its last acknowledged value or as a miss: the past is never served.
"""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from tests.unit.node.fake_replica import OTHER
from tests.unit.node.shard_world import ShardUnderTest, key
from tiercluster.cluster.protocol.messages import (
    UNSTORED,
    DeletePrefix,
    Get,
    Mode,
    Peek,
    Scan,
    Status,
    Touch,
)
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.messages import DrainDone
from tiercluster.node.store.entries import tiering
from tiercluster.tiermap import TIERS, AdminState, Health, Tier

from .outcomes import ALONE_CELLS, CELLS, COLUMNS

VERSION = 1 << 40  # of a key that cannot be seen
ROWS: dict[str, tuple[Tier, ...]] = {
    "hot": (Tier.HOT,),
    "warm": (Tier.WARM,),
    "cold": (Tier.COLD,),
    "all": TIERS,
}


# --- the key in its tier, the tier in its state ---------------------------------------------------


def world_with_key_in(tier: Tier, is_alone: bool = False) -> ShardUnderTest:
    world = ShardUnderTest(is_alone=is_alone)
    above = TIERS[: TIERS.index(tier)]
    for other in above:
        world.fail(other)
    assert world.store("k", b"5")
    for other in above:
        world.recover(other)
    assert world.place("k") == str(tier)
    return world


def bring_into(world: ShardUnderTest, tiers: tuple[Tier, ...], state: str) -> None:
    if state in ("READ-ONLY", "EMERGENCY"):
        world.set_tier(Tier.COLD, node=OTHER, health=Health.DOWN)
    if state == "READ-ONLY":
        becomes_read_only(world)
    for tier in tiers:
        if state == "EMERGENCY":
            gone = Failure(FailureKind.GONE)
            world.shard.tier_health.trip(TIERS.index(tier), gone, world.now)
        if state in ("DRAINING", "DRAINED"):
            world.set_tier(tier, admin=AdminState.DRAINING)
        if state in ("DOWN", "RECOVERING"):
            world.fail(tier)
        if state == "RECOVERING":
            world.set_tier(tier, health=Health.RECOVERING)
    if state == "DRAINED":
        if len(tiers) == len(TIERS):
            world.hand_over()
        world.tick(0.1, 50)
        assert {r.tiers[0] for r in world.reported(DrainDone)} == set(tiers)
        for tier in tiers:
            world.set_tier(tier, admin=AdminState.OUT)


def becomes_read_only(world: ShardUnderTest) -> None:
    """By a write."""
    world.cold.failing = FailureKind.READ_ONLY
    world.shard.cold_queue.write(((1_000_000, b"v"),), 0, lambda answer, now: None, world.now)
    world.run()
    world.tick()
    assert world.shard.stats(world.now).tiers[TIERS.index(Tier.COLD)].note == "read-only"


def comes_back(world: ShardUnderTest, tiers: tuple[Tier, ...], state: str) -> None:
    """Bring the tier back with its data where that is allowed; a restored tier never keeps it."""
    world.cold.failing = None
    for tier in tiers:
        if state in ("DOWN", "RECOVERING", "READ-ONLY", "EMERGENCY"):
            world.recover(tier, keep=True)
        elif state != "UP":
            world.shard.probes.probe(tier, world.now)
            world.recover(tier)
    world.run()


# --- the verbs ------------------------------------------------------------------------------------


def at(world: ShardUnderTest, word: str) -> str:
    """The word and where the key is, if it can be read."""
    versions = world.ask(Peek((key("k"),))).versions
    return f"{word}@{world.place('k')}" if versions[0] else word


def get(world: ShardUnderTest, tier: Tier) -> str:
    value = world.get("k")
    return "miss" if value is None else at(world, value.decode())


def set_(world: ShardUnderTest, tier: Tier) -> str:
    return at(world, "stored" if world.store("k", b"6") else "not-stored")


def set_below(world: ShardUnderTest, tier: Tier) -> str:
    """A SET while the tiers above are DOWN."""
    for above in TIERS[: TIERS.index(tier)]:
        world.fail(above)
    return set_(world, tier)


def add(world: ShardUnderTest, tier: Tier) -> str:
    return at(world, said_of(world.store("k", b"6", Mode.ADD)))


def said_of(version: int) -> str:
    """The outcome of a conditional write."""
    if version == UNSTORED:
        return "not-stored"
    return "stored" if version else "refused"


def replace(world: ShardUnderTest, tier: Tier) -> str:
    return at(world, said_of(world.store("k", b"6", Mode.REPLACE)))


def cas(world: ShardUnderTest, tier: Tier) -> str:
    version = world.ask(Peek((key("k"),))).versions[0] or VERSION
    assert not world.store("k", b"7", Mode.CAS, version=version + 1)
    return at(world, said_of(world.store("k", b"6", Mode.CAS, version=version)))


def delete(world: ShardUnderTest, tier: Tier) -> str:
    return at(world, "deleted" if world.delete("k") else "absent")


def incr(world: ShardUnderTest, tier: Tier) -> str:
    counter = world.incr("k")
    return at(world, str(counter.value) if counter.found else "absent")


def touch(world: ShardUnderTest, tier: Tier) -> str:
    return at(world, "touched" if world.ask(Touch((key("k"),), 60.0)).found[0] else "absent")


def peek(world: ShardUnderTest, tier: Tier) -> str:
    return at(world, "seen" if world.ask(Peek((key("k"),))).versions[0] else "absent")


def scan(world: ShardUnderTest, tier: Tier) -> str:
    return at(world, "listed" if key("k") in pages(world) else "unlisted")


def pages(world: ShardUnderTest) -> list[bytes]:
    keys: list[bytes] = []
    cursor = 0
    while cursor >= 0:
        page = world.ask(Scan(b"\0", cursor, 100))
        keys.extend(page.keys)
        cursor = page.cursor
    return keys


def clear(world: ShardUnderTest, tier: Tier) -> str:
    cursor = count = 0
    while cursor >= 0:
        counted = world.ask(DeletePrefix(b"\0", cursor))
        count = count + counted.count
        cursor = counted.cursor
    return at(world, f"cleared-{count}")


def promote(world: ShardUnderTest, tier: Tier) -> str:
    """Three reads in a row."""
    values = [world.get("k") for _ in range(3)]
    return "miss" if values[-1] is None else at(world, values[-1].decode())


@pytest.fixture(autouse=True)
def _demotes_all_in_one_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next turn would end a drain."""
    monkeypatch.setattr(tiering, "MAX_DEMOTED", 10_000)


def demote(world: ShardUnderTest, tier: Tier) -> str:
    """More new values than the tier and those above it hold."""
    noise = random.Random(1)
    for number in range({Tier.HOT: 40, Tier.WARM: 75, Tier.COLD: 260}[tier]):
        world.store(f"other-{number}", noise.randbytes(30_000))
        world.run()
    return get(world, tier)


def hand_off(world: ShardUnderTest, tier: Tier) -> str:
    """Time for a drain to end."""
    world.tick(0.1, 50)
    return get(world, tier)


VERBS: dict[str, Callable[[ShardUnderTest, Tier], str]] = {
    "get": get,
    "set": set_,
    "set-below": set_below,
    "add": add,
    "replace": replace,
    "cas": cas,
    "delete": delete,
    "incr": incr,
    "touch": touch,
    "peek": peek,
    "scan": scan,
    "clear": clear,
    "promote": promote,
    "demote": demote,
    "hand-off": hand_off,
}
# The newest value after this outcome; else it is 5. A SET that is not stored ends the old value.
NEWEST = {"stored": b"6", "6": b"6", "not-stored": b"6"}


def outcome(verb: str, row: str, column: str, is_alone: bool = False) -> tuple[ShardUnderTest, str]:
    tiers = ROWS[row]
    world = world_with_key_in(tiers[0], is_alone)
    bring_into(world, tiers, column)
    return world, VERBS[verb](world, tiers[0])


def test_the_table_has_every_verb_in_every_state_of_every_tier() -> None:
    of_the_map = {(row, column) for row in ROWS for column in COLUMNS}
    assert set(CELLS) == {(verb, row, column) for verb in VERBS for row, column in of_the_map}


@pytest.mark.parametrize(("verb", "row", "column"), CELLS, ids=["-".join(cell) for cell in CELLS])
def test_a_verb_has_the_outcome_of_the_table(verb: str, row: str, column: str) -> None:
    judge(verb, row, column, CELLS[verb, row, column], is_alone=False)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("verb", "row", "column"), ALONE_CELLS, ids=["-".join(cell) for cell in ALONE_CELLS]
)
def test_a_verb_without_replicas_has_the_outcome_of_the_table(
    verb: str, row: str, column: str
) -> None:
    judge(verb, row, column, ALONE_CELLS[verb, row, column], is_alone=True)


def judge(verb: str, row: str, column: str, expected: str, is_alone: bool) -> None:
    world, found = outcome(verb, row, column, is_alone)
    assert found == expected
    comes_back(world, ROWS[row], column)
    status, values, body = world.answers[world.send(Get((key("k"),)))]
    assert status is Status.OK
    if values.sizes[0] >= 0:
        assert verb not in ("delete", "clear"), "a deleted value came back"
        newest = NEWEST.get(found.partition("@")[0], b"5")
        assert body == newest, "an old value came back"
