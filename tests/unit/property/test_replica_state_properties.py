"""The slots that a node claims to have kept without a gap, checked against all maps, including
those that it missed."""

from __future__ import annotations

from copy import copy
from itertools import pairwise

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tiercluster.cluster.protocol.routing import Choices, holders
from tiercluster.node.peers.replication.replica_state import ReplicaState
from tiercluster.node.store.entries.entry_store import EPOCH_NOT_KEPT
from tiercluster.tiermap import TierMap

from .copy_maps import STEPS, Step, begun

ME = "n1"
SLOTS = range(0, 1024, 31)
Tables = list[Choices]


# A replica of slot 31 takes over, while ME is its other replica.
BESIDE_THE_HEIR = [
    (("join", "n1", "1"), False),
    (("join", "n1", "1"), True),
    (("join", "n2", "1"), True),
    (("remove", "n4", ""), True),
    (("stop", "n3", ""), False),
    (("tiers up", "n3", ""), True),
    (("backfilled", "n2", ""), False),
    (("backfilled", "n1", ""), False),
]


@pytest.mark.slow
@settings(max_examples=25)
@example(2, BESIDE_THE_HEIR)
@given(st.integers(1, 3), st.lists(st.tuples(STEPS, st.booleans()), min_size=8, max_size=14))
def test_a_slot_that_counts_as_held_without_a_gap_was_held_in_every_map(
    replicas: int, plan: list[tuple[Step, bool]]
) -> None:
    history = begun(replicas)
    seen = [0]
    for step, is_seen in plan:
        history.take(step)
        if is_seen and seen[-1] < len(history.maps) - 1:
            seen.append(len(history.maps) - 1)
    check(history.maps, seen)


def check(maps: list[TierMap], seen: list[int]) -> None:
    tables = [holders(m) for m in maps]
    replica_state, snapshots = ReplicaState(ME, "boot"), []
    since = {}
    for index in seen:
        replica_state.use_map(maps[index])
        since[index] = copy(replica_state.last_event_epochs)
        snapshots.append((index, replica_state.epoch, copy(replica_state.min_epochs)))
        for slot in SLOTS:
            assert replica_state.holders_by_slot[slot] == (
                tables[index][slot] if ours(maps[index]) else ()
            )
            assert (replica_state.min_epochs[slot] != EPOCH_NOT_KEPT) == (
                ME in replica_state.holders_by_slot[slot]
            )
    for at, (early, epoch, min_epochs) in enumerate(snapshots):
        for late, _, min_epochs_then in snapshots[at + 1 :]:
            for slot in SLOTS:
                # Entries stored then are visible now.
                if min_epochs[slot] != EPOCH_NOT_KEPT and min_epochs_then[slot] <= epoch:
                    stretch = [i for i in seen if early <= i <= late]
                    check_kept(maps, tables, stretch, slot, since)


def ours(tier_map: TierMap) -> bool:
    me = tier_map.member(ME)
    return me is not None and (me.serves or me.is_backfilling)


def check_kept(
    maps: list[TierMap], tables: Tables, stretch: list[int], slot: int, since: dict[int, list[int]]
) -> None:
    for first, last in pairwise(stretch):
        before, after = tables[first][slot], tables[last][slot]
        # Type: ignore[union-attr].
        assert maps[first].member(ME).incarnation == maps[last].member(ME).incarnation
        if before[0] == after[0] == ME:
            continue  # nobody else served before this node had confirmed it
        between = [tables[i][slot] for i in range(first, last + 1)]
        assert all(ME in kept_by for kept_by in between), (slot, between)
        has_new_owner = ME not in (before[0], after[0]) and before[0] != after[0]
        if has_new_owner and any(after[0] in kept_by for kept_by in between[:-1]):
            # It may have writes of the earlier owner that this node lacks. It sends its uncommitted
            # suffix, but only for the change that both have seen, and the names of writes no longer
            # count.
            assert last == first + 1, (slot, between)
            assert since[last][slot] > since[first][slot], (slot, between)
