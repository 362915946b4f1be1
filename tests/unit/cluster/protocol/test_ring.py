"""The ring: the same everywhere, in proportion to the weights."""

from __future__ import annotations

from binascii import crc_hqx
from collections import Counter
from math import ceil

import pytest

from tests.harness.process import python_output
from tiercluster.cluster.protocol.routing import SLOTS, Ring, ring_of, slot_of, slots_of
from tiercluster.tiermap import Member, NodeState, TierMap
from tiercluster.values.keys import Space

THREE = Ring([("n1", 1.0), ("n2", 1.0), ("n3", 1.0)])
UNEQUAL = Ring([("n1", 1.0), ("n2", 1.0), ("n3", 2.0)])


def test_the_slots_of_known_keys_never_change() -> None:
    # Clients of another release must compute the same; a change here strands every key.
    assert [slot_of(key) for key in (b"", b"\x00user:1", b"\x01auser:2")] == [0, 673, 365]


def test_a_slot_comes_from_the_crc16_of_the_key_or_of_its_tag() -> None:
    """CRC16 of 123456789 is 0x31C3; hash tags as the specification of Redis Cluster has them."""
    assert slot_of(b"\x00" + b"123456789") == 0x31C3 >> 4 & 1023
    same = (b"{user1000}.following", b"{user1000}.followers", b"user1000")
    assert len({slot_of(b"\x00" + key) for key in same}) == 1
    assert slots_of([b"\x00foo{}{bar}", b"\x00foo{{bar}}zap"]) == [
        crc_hqx(b"foo{}{bar}", 0) >> 4 & 1023,
        crc_hqx(b"{bar", 0) >> 4 & 1023,
    ]


def test_braces_in_a_namespace_are_no_tag() -> None:
    space = Space(b"{app}")
    assert len({slot_of(space.encode_key(f"k{i}")) for i in range(100)}) > 50
    assert slot_of(space.encode_key("{a}1")) == slot_of(space.encode_key("{a}2"))


def test_the_preferences_of_known_slots_never_change() -> None:
    slots = (0, 1, 2, SLOTS - 1)
    assert [" ".join(THREE.preference(s)) for s in slots] == [
        "n2 n3 n1",
        "n1 n3 n2",
        "n2 n1 n3",
        "n2 n3 n1",
    ]
    assert [" ".join(UNEQUAL.preference(s)) for s in slots] == [
        "n2 n3 n1",
        "n3 n1 n2",
        "n2 n3 n1",
        "n3 n2 n1",
    ]


def test_another_process_with_another_hash_seed_computes_the_same() -> None:
    program = (
        "from tiercluster.cluster.protocol.routing import Ring\n"
        "r = Ring([('n3', 2.0), ('n1', 1.0), ('n2', 1.0)])\n"
        "print([r.preference(s) for s in range(0, 1024, 97)])"
    )
    printed = python_output("-c", program, PYTHONHASHSEED="7")
    assert printed.strip() == str([UNEQUAL.preference(s) for s in range(0, SLOTS, 97)])


@pytest.mark.parametrize("slot", [0, 1, 511, SLOTS - 1])
def test_a_preference_names_every_node_once(slot: int) -> None:
    assert sorted(UNEQUAL.preference(slot)) == ["n1", "n2", "n3"]


@pytest.mark.parametrize(
    "weights", [(1, 1, 1), (1, 1, 2), (5, 3, 1, 1), (0.5, 0.5, 0.25), (1,) * 10, (1,) * 100]
)
def test_no_node_is_the_first_choice_of_much_more_than_its_share(
    weights: tuple[float, ...],
) -> None:
    ring = Ring((f"n{i}", weight) for i, weight in enumerate(weights))
    owned = Counter(ring.preference(slot)[0] for slot in range(SLOTS))
    for i, weight in enumerate(weights):
        assert owned[f"n{i}"] <= ceil(1.05 * SLOTS * weight / sum(weights))


def test_the_second_choice_is_shared_in_proportion_too() -> None:
    seconds = Counter(
        THREE.preference(slot)[1] for slot in range(SLOTS) if THREE.preference(slot)[0] == "n1"
    )
    assert seconds["n2"] / seconds.total() == pytest.approx(0.5, abs=0.03)


def test_keys_spread_over_the_slots() -> None:
    slots = Counter(slot_of(f"user:{i}".encode()) >> 6 for i in range(16_000))
    assert len(slots) == 16
    assert max(slots.values()) < 1.15 * 1000


def test_equal_weights_rank_as_the_scores_would() -> None:
    almost = Ring([("n1", 1.0), ("n2", 1.0), ("n3", 1.0 + 1e-12)])
    assert all(almost.preference(s) == THREE.preference(s) for s in range(0, SLOTS, 17))


def test_the_order_in_which_nodes_are_named_does_not_matter() -> None:
    other = Ring([("n3", 2.0), ("n1", 1.0), ("n2", 1.0)])
    assert other == UNEQUAL
    assert hash(other) == hash(UNEQUAL)
    assert other.preference(5) == UNEQUAL.preference(5)


@pytest.mark.parametrize(
    "nodes", [[("n1", 1.0), ("n1", 2.0)], [("n1", 0.0)], [("n1", -1.0)], [("n1", float("nan"))]]
)
def test_a_node_twice_or_without_weight_is_refused(nodes: list[tuple[str, float]]) -> None:
    with pytest.raises(ValueError, match="ring"):
        Ring(nodes)


def test_an_empty_ring_prefers_nobody() -> None:
    assert Ring(()).preference(3) == ()


def test_the_ring_of_a_map_has_every_member_that_has_not_left() -> None:
    members = (
        Member("n1", "a:1", weight=2.0),
        Member("n2", "a:2", state=NodeState.DOWN),
        Member("n3", "a:3", state=NodeState.LEFT),
    )
    tier_map = TierMap(members=members)
    ring = ring_of(tier_map)
    assert ring.nodes == (("n1", 2.0, 0, 0), ("n2", 1.0, 0, 0))
    moving = TierMap(members=members, old_ring=(("n1", 2.0, 0, 0), ("n3", 1.0, 0, 0)))
    assert ring_of(moving).nodes == moving.old_ring
    assert repr(ring) == "Ring(n1*2, n2*1)"


@pytest.mark.parametrize("weights", [(1.0, 1.0, 1.0, 1.0), (1.0, 2.0, 1.0, 0.5)])
def test_the_owners_of_all_slots_are_those_of_each_preference(weights):
    ring = Ring(zip(("n1", "n2", "n3", "n4"), weights, strict=True))
    serving = {"n2", "n3"}
    expected = [next(n for n in ring.preference(s) if n in serving) for s in range(SLOTS)]
    assert ring.owners(serving) == tuple(expected)
    assert ring.owners(set()) == (None,) * SLOTS


def test_a_node_with_most_of_the_weight_holds_every_slot() -> None:
    weights = {"n1": 4.0, "n2": 1.0, "n3": 1.0, "n4": 1.0}
    assert all("n1" in nodes for nodes in Ring(weights.items()).best(weights, 2))
