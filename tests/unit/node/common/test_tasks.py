"""A task is resumed only by what its current generator waits for."""

from __future__ import annotations

from tiercluster.node.common.tasks import MAX_CALLS, Call, Done, Steps, Task


def collect(calls: list[Call], results: list[object]) -> Steps[None]:
    results.extend((yield calls))


def test_nothing_of_a_cancelled_generator_reaches_the_next() -> None:
    begun: list[Done] = []
    results: list[object] = []

    def call(done: Done, now: float) -> bool:
        begun.append(done)
        return True

    task = Task()
    task.start(collect([call] * MAX_CALLS + [task.next_tick], results), 0.0)
    task.cancel()
    task.start(collect([call], results), 1.0)
    task.tick(2.0)
    for done in begun[:-1]:
        done("late", 2.0)
    begun[-1]("awaited", 3.0)
    assert results == ["awaited"]
    assert len(begun) == MAX_CALLS


def test_calls_may_finish_at_once_without_deepening_the_stack() -> None:
    results: list[object] = []

    def steps() -> Steps[None]:
        for _ in range(5000):
            results.extend((yield [lambda done, now: done("a", now), lambda done, now: False]))

    task = Task()
    task.start(steps(), 0.0)
    assert results == ["a", None] * 5000
    assert task.is_idle


def test_a_condition_is_checked_at_the_start_and_once_in_each_tick() -> None:
    answers = iter([False, False, True])
    task = Task()
    task.start(task.until(lambda: next(answers)), 0.0)
    task.tick(1.0)
    task.tick(2.0)
    task.tick(3.0)
    assert task.is_idle
    assert task.now == 2.0
