"""The checker's own ranking demands what is plainly worth most, and nothing that is in doubt."""

from __future__ import annotations

from tests.simulation.worlds.plan import FIRST_FULL_SEED, usual_plan

from .ranks import MAX_READS, Ranks

ROOM_BYTES = 100_000
SIZE_BYTES = 2000


def pour(ranks: Ranks, size_bytes: int) -> None:
    for _ in range(size_bytes // SIZE_BYTES):
        ranks.written(f"cheap{ranks.written_bytes}", SIZE_BYTES, 0.0)


def test_a_costly_value_ranks_high_however_many_cheap_ones_follow() -> None:
    ranks = Ranks(ROOM_BYTES)
    ranks.written("costly", SIZE_BYTES, 3600.0)
    ranks.written("cheap", SIZE_BYTES, 0.0)
    pour(ranks, 10 * ROOM_BYTES)
    assert (ranks.is_high("costly"), ranks.is_high("cheap")) == (True, False)


def test_costly_values_rank_low_if_together_they_exceed_a_third_of_a_disk() -> None:
    ranks = Ranks(ROOM_BYTES)
    for number in range(20):
        ranks.written(f"costly{number}", SIZE_BYTES, 3600.0)
    assert not ranks.is_high("costly19")


def test_a_much_read_value_ranks_high_until_it_is_no_longer_read() -> None:
    ranks = Ranks(ROOM_BYTES)
    ranks.written("popular", SIZE_BYTES, 0.0)
    for _ in range(MAX_READS):
        ranks.read("popular", is_hit=True)
    pour(ranks, ROOM_BYTES)
    assert ranks.is_high("popular")
    pour(ranks, ROOM_BYTES)
    assert not ranks.is_high("popular")


def test_a_third_of_all_worlds_begin_full_and_a_third_have_one_server() -> None:
    plans = [*map(usual_plan, range(FIRST_FULL_SEED, FIRST_FULL_SEED + 300))]
    assert 80 < sum(plan.begins_full for plan in plans) < 120
    assert sum(bool(plan.outage) for plan in plans) == 100
