"""The oracle finds the violations that it exists for."""

from __future__ import annotations

from .history import History
from .promise import Oracle, Verdict, number_in, value_of


def written(oracle: Oracle, key: str, times: int) -> None:
    for _ in range(times):
        oracle.acknowledge(key, oracle.begin(key))


def test_a_read_below_the_acknowledged_write_is_stale() -> None:
    oracle = Oracle()
    written(oracle, "k", 3)
    assert oracle.judge("k", oracle.floor("k"), 2) is Verdict.STALE
    assert not oracle.is_kept
    assert oracle.breaches[0].floor == 3


def test_a_read_that_began_before_the_write_was_acknowledged_may_be_older() -> None:
    oracle = Oracle()
    written(oracle, "k", 1)
    floor = oracle.floor("k")
    written(oracle, "k", 1)
    assert oracle.judge("k", floor, 1) is Verdict.FRESH


def test_a_miss_of_an_acknowledged_value_is_a_loss() -> None:
    oracle = Oracle()
    assert oracle.judge("k", oracle.floor("k"), None) is Verdict.MISS
    written(oracle, "k", 2)
    oracle.begin("k")
    assert oracle.judge("k", oracle.floor("k"), None) is Verdict.LOST
    assert not oracle.is_kept


def test_a_delete_explains_misses_from_its_beginning_until_the_next_write() -> None:
    oracle = Oracle()
    written(oracle, "k", 1)
    floor = oracle.floor("k")
    number = oracle.begin("k", deletes=True)
    assert oracle.judge("k", floor, None) is Verdict.MISS
    oracle.acknowledge("k", number)
    assert oracle.judge("k", oracle.floor("k"), None) is Verdict.MISS
    written(oracle, "k", 1)
    assert oracle.judge("k", floor, None) is Verdict.MISS
    assert oracle.judge("k", oracle.floor("k"), None) is Verdict.LOST


def test_the_value_of_another_key_is_detected_whatever_its_number() -> None:
    oracle = Oracle()
    written(oracle, "k", 1)
    assert oracle.judge("k", 1, number_in("k", value_of("k", 1))) is Verdict.FRESH
    assert oracle.judge("k", 1, number_in("k", value_of("other", 1))) is Verdict.INVENTED


def test_a_write_in_flight_may_be_read_but_a_value_that_nobody_wrote_may_not() -> None:
    oracle = Oracle()
    written(oracle, "k", 1)
    number = oracle.begin("k")
    assert oracle.judge("k", oracle.floor("k"), number) is Verdict.FRESH
    assert oracle.judge("k", oracle.floor("k"), number + 1) is Verdict.INVENTED


def test_a_deleted_value_must_not_come_back() -> None:
    oracle = Oracle()
    written(oracle, "k", 1)
    oracle.acknowledge("k", oracle.begin("k", deletes=True))
    assert oracle.judge("k", oracle.floor("k"), 1) is Verdict.STALE


def test_an_operation_that_is_still_open_is_part_of_the_history() -> None:
    history = History()
    recorder = history.recorder()
    seen_inside: list[int] = []
    recorder.record("k", "w", 1, lambda: seen_inside.append(len(recorder.all_ops())))
    assert seen_inside == [1]
    assert len(history.ops()) == 1


def test_a_call_that_raised_has_an_unknown_outcome() -> None:
    history = History()
    writer = history.recorder()
    reader = history.recorder()

    def fail() -> None:
        raise ConnectionError

    writer.record("k", "w", 1, fail)
    reader.record("k", "r", None, lambda: 1)
    assert len(writer.errors) == 1
    assert history.clash() is None


def test_a_clash_is_reported_with_the_operations_that_led_to_it() -> None:
    history = History()
    writer = history.recorder()
    reader = history.recorder()
    writer.record("other", "w", 0, lambda: None)
    writer.record("k", "w", 1, lambda: None)
    writer.record("k", "w", 2, lambda: None)
    reader.record("k", "r", None, lambda: 1)
    clash = history.clash()
    assert clash is not None
    assert [line.split()[2:] for line in history.before(clash).splitlines()] == [
        ["0", "w", "1", "->", "None"],
        ["0", "w", "2", "->", "None"],
        ["1", "r", "None", "->", "1"],
    ]
