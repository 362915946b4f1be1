"""How long a transfer may take if its caller prefers a miss to a long wait."""

from __future__ import annotations

import pytest

from tests.harness.memory_parts import PIECE, Make, is_read, is_write, value
from tiercluster.cluster.large.allowance import MAX_SAVED_S, Allowance
from tiercluster.errors import DeadlineExceeded
from tiercluster.node.store.parts import service
from tiercluster.operations.operations import Operation, Patience
from tiercluster.operations.parts import bytes_of


@pytest.mark.parametrize(("piece_s", "is_spent"), [(0.19, False), (0.21, True)])
def test_a_transfer_of_any_size_must_move_one_piece_per_timeout(
    piece_s: float, is_spent: bool
) -> None:
    allowance = Allowance(0.2)
    for _ in range(1000):
        allowance.spend(piece_s, bytes_of(1))
    assert allowance.is_spent == is_spent


def test_a_fast_start_pays_for_a_short_stall_only() -> None:
    allowance = Allowance(0.2)
    allowance.spend(1.0, bytes_of(1000))
    allowance.spend(MAX_SAVED_S + 0.1)
    assert not allowance.is_spent
    allowance.spend(0.11)
    assert allowance.is_spent


def test_a_hurried_read_waits_only_its_timeout_for_a_busy_node(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = make(1, 1)
    one.set("k", value(1))
    monkeypatch.setattr(service, "MAX_TRANSFERS", 0)
    monkeypatch.setattr(Operation, "patience", Patience.HURRIED)
    began = one.now
    with pytest.raises(DeadlineExceeded, match="increase timeout="):
        one.get("k")
    assert one.now - began == pytest.approx(one.api.options.timeout, abs=0.1)


def test_a_hurried_call_outlasts_its_timeout_while_the_value_moves_fast_enough(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = make(1, 1)
    monkeypatch.setattr(Operation, "patience", Patience.HURRIED)
    one.before = lambda step: (is_read(step) or is_write(step)) and one.wait(0.2)
    data = value(1, 9 * PIECE)
    began = one.now
    assert one.set("k", data)
    assert one.get("k") == data
    assert one.now - began > 3 * one.api.options.timeout
